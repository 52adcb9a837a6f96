//! `sbatch`: submits a script and prints the job ID. Command-line options are appended to the script's header
//! as `#SBATCH` lines, so that they override the script's own.

use super::error::{SlurmError, SlurmResult, print_slurm_error};
use super::landing::Landing;
use super::options::{self, ParsedArgs};
use super::retention::remove_old_periodically;
use crate::cli::{Exit, Failure, print_line};
use crate::jobs::tree::JobsDir;
use crate::jobs::{submit, wait};
use kos_core::job::spec::{self, Array, Spec};
use kos_types::limits::JOB_SPEC_BYTES_MAX;
use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read};
use std::path::{Path, PathBuf};

/// The options that are recognized. Some are unsupported, and are listed so that the job parser can reject
/// them with a reason.
pub(super) const OPTIONS: &str = "account=A acctg-freq= array=a batch= begin=b chdir=D clusters=M comment= constraint=C \
    container-env= container-image= container-mount-home, container-mounts= container-name= container-readonly, \
    container-workdir= no-container-entrypoint, no-container-mount-home, no-container-remap-root, contiguous, \
    core-spec=S cores-per-socket= cpu-freq= cpus-per-gpu= cpus-per-task=c deadline= delay-boot= dependency=d distribution=m \
    error=e exclude=x exclusive: export= get-user-env: gpu-bind= gpu-freq= gpus=G gpus-per-node= gpus-per-socket= \
    gpus-per-task= gres= gres-flags= hint= hold,H input=i job-name=J kill-on-invalid-dep= licenses=L mail-type= mail-user= mem= \
    mem-bind= mem-per-cpu= mem-per-gpu= mincpus= nice: no-kill:k no-requeue, nodelist=w nodes=N ntasks=n ntasks-per-core= \
    ntasks-per-gpu= ntasks-per-node= ntasks-per-socket= open-mode= output=o overcommit,O oversubscribe,s parsable, partition=p \
    power= prefer= priority= profile= propagate: qos=q quiet,Q reboot, requeue, reservation= signal= sockets-per-node= \
    spread-job, switches= thread-spec= threads-per-core= time=t time-min= tmp= use-min-nodes, verbose,v version,V wait,W \
    tasks-per-node= test-only, wait-all-nodes= wckey= wrap=";
/// The `SBATCH_*` environment variables that set options. A variable overrides the same option in the script.
/// The command line overrides both.
const VARIABLES: &str = "ACCOUNT ARRAY_INX=array CLUSTERS CONSTRAINT CPUS_PER_GPU DISTRIBUTION ERROR EXCLUSIVE EXPORT GPUS \
    GPUS_PER_NODE GPUS_PER_TASK GPU_BIND GRES GRES_FLAGS HINT INPUT JOB_NAME MEM_PER_CPU MEM_PER_GPU MEM_PER_NODE=mem NO_REQUEUE \
    OPEN_MODE OUTPUT OVERCOMMIT PARTITION QOS REQUEUE RESERVATION SIGNAL TIMELIMIT=time WAIT WCKEY";
/// The options that `sbatch` handles itself instead of adding them to the script.
const LOCAL_OPTIONS: &[&str] = &["parsable", "quiet", "test-only", "verbose", "wait", "wrap"];
/// The header line that `sbatch` adds to every script. It gives the job network access, as Slurm does. The
/// trailing `# sbatch` marks the job for automatic removal.
pub(super) const MARK: &str = "#KOS --network=yes # sbatch";
/// Replaces [`MARK`] if the script itself turns the network off.
pub(super) const OFFLINE_MARK: &str = "#KOS --network=no # sbatch";

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult<Exit> {
    let mut parsed = options::parse(OPTIONS, words, true)?;
    parsed.add_environment(OPTIONS, "SBATCH", VARIABLES);
    let (name, script, mode) = script(&parsed)?;
    let landing = Landing::find(&mount(tree))?;
    let (text, spec) = with_options(&script, &name, &parsed, &landing)?;
    let warn = |job_dir: &Path| {
        landing
            .warnings(&spec, &script, job_dir)
            .iter()
            .for_each(|why| print_slurm_error("sbatch", &format!("warning: {why}")));
    };
    if parsed.has("test-only") {
        warn(&tree.dir.join("ID"));
        print_slurm_error("sbatch", "the script's options are valid; no job was submitted");
        return Ok(Exit::Done);
    }
    let job = submit::submit(tree, Path::new(&job_file_name(&name)), text.as_bytes(), mode)?;
    warn(&job.dir);
    // This waits until the job is listed, so that an immediate `squeue` finds it.
    if let Some(why) = submit::why_unschedulable(&job) {
        print_slurm_error("sbatch", &format!("warning: job {} is waiting: {why}", job.id));
    }
    if parsed.has("parsable") {
        print_line(job.id);
    } else if !parsed.has("quiet") {
        print_line(format_args!("Submitted batch job {}", job.id));
    }
    remove_old_periodically(tree, job.id)?;
    if parsed.has("wait") { Ok(Exit::Job(wait::until_finished(&[job])?)) } else { Ok(Exit::Done) }
}

/// Returns the script's name, text and file mode. The script comes from `--wrap`, a file or stdin.
fn script(parsed: &ParsedArgs) -> SlurmResult<(String, String, u32)> {
    let (name, mut text, mode) = match (parsed.value("wrap"), parsed.positional.first()) {
        (Some(_), Some(_)) => return Err("error: Script arguments not permitted with --wrap option".into()),
        (Some(line), None) => ("wrap".to_owned(), format!("#!/bin/sh\n{line}\n").into_bytes(), 0o666),
        (None, Some(path)) => {
            let path = Path::new(path);
            let failed = |e: io::Error| Failure::io("read", path, &e);
            let file = File::open(path).map_err(failed)?;
            let mode = submit::job_mode(&file).map_err(failed)?;
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            (name, read(file).map_err(failed)?, mode)
        }
        (None, None) => {
            let failed = |e: io::Error| Failure::io("read", Path::new("/dev/stdin"), &e);
            ("sbatch".to_owned(), read(io::stdin()).map_err(failed)?, 0o666)
        }
    };
    if text.len() > JOB_SPEC_BYTES_MAX {
        return Err(format!("error: the script exceeds the limit of {} MiB", JOB_SPEC_BYTES_MAX >> 20).into());
    }
    text = spec::normalize(&text).map_err(|e| format!("error: {e}"))?.into_owned();
    if !text.starts_with(b"#!") {
        let why = "error: This does not look like a batch script. Its first line must start with #! and the path to an interpreter.";
        return Err(why.into());
    }
    spec::check_placement(&text).map_err(|e| format!("error: {e}"))?;
    if !text.ends_with(b"\n") {
        text.push(b'\n');
    }

    let text = String::from_utf8(text).map_err(|_no| "error: the script is not UTF-8")?;
    Ok((name, text, mode))
}

/// Reads a script up to one byte over the size limit, which is enough to get an oversized script rejected.
fn read(from: impl Read) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    from.take(JOB_SPEC_BYTES_MAX as u64 + 1).read_to_end(&mut text)?;
    Ok(text)
}

/// Returns the canonical mount point, for comparison with the working directory.
pub(super) fn mount(tree: &JobsDir) -> PathBuf {
    let dir = tree.dir.parent().unwrap_or(&tree.dir);
    fs::canonicalize(dir).unwrap_or_else(|_unknown| dir.to_owned())
}

/// Whether the script's header overrides the default of `sbatch`, which gives a job the network.
fn turns_network_off(script: &str) -> bool {
    let header =
        script.lines().take_while(|line| line.trim().is_empty() || line.trim_start().starts_with('#'));
    // The last line for a key counts.
    let lines: Vec<_> =
        header.filter(|line| line.starts_with("#KOS") && line.contains("--network")).collect();
    spec::parse(format!("#!/bin/sh\n{MARK}\n{}\ntrue\n", lines.join("\n")).as_bytes())
        .is_ok_and(|spec| !spec.network)
}

/// Adds the command-line options to the script's header, along with Slurm's defaults for the job name and the
/// output file. Returns the new script, and what it asks for.
fn with_options(
    script: &str,
    name: &str,
    parsed: &ParsedArgs,
    landing: &Landing,
) -> SlurmResult<(String, Spec)> {
    let mut lines = vec![MARK.to_owned()];
    lines.extend(directives(parsed.except(LOCAL_OPTIONS))?);
    for word in parsed.positional.iter().skip(1) {
        if word.contains(['"', '\n']) {
            return Err(format!(
                "error: script argument {word:?} contains a double quote or a newline: put \
                it in the script instead"
            )
            .into());
        }
        lines.push(format!("#KOS \"--args={word}\""));
    }
    let is_offline = turns_network_off(script);
    if is_offline {
        OFFLINE_MARK.clone_into(&mut lines[0]);
    }
    let requested =
        spec::parse(append_to_header(script, &lines).as_bytes()).map_err(|e| format!("error: {e}"))?;
    if is_offline && requested.ranks.is_some() {
        return Err("error: a job on several nodes needs the network; remove --network=no".into());
    }
    warn_about_ignored("sbatch", &requested, parsed.has("verbose") || parsed.has("test-only"));
    if requested.name.is_none() {
        lines.push(directive("job-name=", name)?);
    }
    lines.push(landing.submission(&requested)?.line());
    if let Some(work_dir) = landing.output_dir(&requested) {
        // Escape `%`, so that the directory's path is not expanded as a filename pattern.
        let dir = work_dir.to_string_lossy().replace('%', "%%");
        for (option, file) in output_files(&requested).into_iter().filter(|(_, file)| !file.starts_with('/'))
        {
            lines.push(directive(&format!("{option}="), &format!("{dir}/{file}"))?);
        }
    }
    Ok((append_to_header(script, &lines), requested))
}

/// Warns about the job's Slurm options that kosfs ignores. Partition, account and QOS are not reported,
/// because jobs can be filtered by them. Unless `is_verbose` is set, warns only on a terminal, because
/// workflow tools expect Slurm's exact output.
pub(super) fn warn_about_ignored(command: &str, requested: &Spec, is_verbose: bool) {
    let ignored = requested.slurm.iter().flat_map(|slurm| &slurm.ignored).map(String::as_str);
    let ignored: Vec<_> =
        ignored.filter(|name| !["partition", "p", "account", "A", "qos", "q"].contains(name)).collect();
    if !ignored.is_empty() && (is_verbose || io::stderr().is_terminal()) {
        print_slurm_error(command, &format!("warning: these options have no effect: {}", ignored.join(", ")));
    }
}

/// Returns the job's `output` and `error` file patterns. Relative paths start at the job's working directory.
fn output_files(requested: &Spec) -> Vec<(&'static str, &str)> {
    let is_single = requested.array == Array::ONE || requested.ranks.is_some();
    let own = if is_single { "slurm-%j.out" } else { "slurm-%A_%a.out" };
    let output = Some(("output", requested.output.as_deref().unwrap_or(own)));
    output.into_iter().chain(requested.error.as_deref().map(|error| ("error", error))).collect()
}

/// Formats options and their values as `#SBATCH` lines.
pub(super) fn directives<'a>(
    options: impl Iterator<Item = (&'a str, Option<&'a str>)>,
) -> SlurmResult<Vec<String>> {
    let line = |(option, value)| match value {
        Some(value) => directive(&format!("{option}="), value),
        None => Ok(format!("#SBATCH --{option}")),
    };
    options.map(line).collect()
}

/// Formats an option as a quoted `#SBATCH` line.
fn directive(option: &str, value: &str) -> Result<String, SlurmError> {
    let quote = if value.contains('"') { '\'' } else { '"' };
    if value.contains('\n') || value.contains(quote) {
        return Err(format!(
            "error: --{option}{value}: a value cannot contain a newline or both kinds of quotes"
        )
        .into());
    }
    Ok(format!("#SBATCH {quote}--{option}{value}{quote}"))
}

/// Inserts `lines` at the end of the script's comment header, where they override earlier options.
fn append_to_header(script: &str, lines: &[String]) -> String {
    let is_head = |line: &&str| line.trim().is_empty() || line.trim_start().starts_with('#');
    let end: usize = script.split_inclusive('\n').take_while(is_head).map(str::len).sum();
    [&script[..end], &lines.join("\n"), "\n", &script[end..]].concat()
}

/// Returns the file name under which to submit the script. This is normally the script's own name. Two kinds
/// of names are changed to `sbatch<name>.sh`:
/// - Numbers, because they are reserved for job IDs.
/// - Names of hidden or temporary files, because such files do not become jobs.
fn job_file_name(name: &str) -> String {
    let is_plain = !name.starts_with('.') && !["~", ".tmp", ".part"].iter().any(|end| name.ends_with(end));
    let is_number = name.bytes().all(|byte| byte.is_ascii_digit());
    if is_plain && !is_number { name.to_owned() } else { format!("sbatch{name}.sh") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(script: &str, words: &[&str]) -> Result<Spec, String> {
        let words: Vec<_> = words.iter().map(|&word| word.to_owned()).collect();
        let parsed = options::parse(OPTIONS, &words, true)?;
        let with_landing = |landing| with_options(script, "job.sh", &parsed, &landing);
        let (text, _) =
            Landing::find(Path::new("/none")).and_then(with_landing).map_err(|SlurmError(why)| why)?;
        assert!(text.contains("\necho\n"), "{text}");
        Ok(spec::parse(text.as_bytes()).expect("a script"))
    }

    const SCRIPT: &str = "#!/bin/sh\n#SBATCH -t 5 -J 'a b'\n\n# words\necho\n#SBATCH -t 7\n";

    #[test]
    fn command_line_overrides_script_header() {
        let spec = text(SCRIPT, &["-n2", "--time", "6", "--exclusive", "x.sh", "a b", "--c"]).expect("good");
        assert_eq!((spec.time_secs, spec.cpus, spec.name.as_deref()), (Some(360), Some(2), Some("a b")));
        assert_eq!((spec.args, spec.network), (vec!["a b".to_owned(), "--c".to_owned()], true));
        let plain = text("#!/bin/sh\necho\n", &["x.sh"]).expect("good");
        assert_eq!(
            (plain.name.as_deref(), plain.slurm.is_some(), plain.output),
            (Some("job.sh"), true, None)
        );
    }

    #[test]
    fn script_can_turn_the_network_off() {
        let script = "#!/bin/sh\n#KOS --network=no\necho\n";
        assert!(!text(script, &["x.sh"]).expect("good").network);
        assert!(text(script, &["-N2", "x.sh"]).is_err_and(|why| why.contains("network")));
    }

    #[test]
    fn invalid_options_are_refused_with_reason() {
        assert!(text(SCRIPT, &["--nodelist=x,y", "x.sh"]).is_err_and(|why| why.contains("nodelist")));
        assert!(
            text(SCRIPT, &["-J", "a\nb", "x.sh"]).is_err_and(|why| why.contains("cannot contain a newline"))
        );
        assert!(text(SCRIPT, &["x.sh", "\""]).is_err());
    }

    #[test]
    fn reserved_file_names_are_rewritten() {
        for (name, expected) in
            [("a.sh", "a.sh"), (".command.run", "sbatch.command.run.sh"), ("12", "sbatch12.sh")]
        {
            assert_eq!(job_file_name(name), expected);
        }
    }
}
