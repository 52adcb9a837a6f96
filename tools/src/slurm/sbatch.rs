//! `sbatch`: submits a script and prints the job ID. The options and arguments of the command go into the job file's
//! submission block, where they replace the script's own options.

use super::error::{SlurmResult, print_slurm_error};
use super::landing::Landing;
use super::options::ParsedArgs;
use super::request::{Request, directives, is_time};
use super::retention::remove_old_periodically;
use super::{pbs, times};
use crate::cli::{Exit, Failure, print_line};
use crate::jobs::tree::JobsDir;
use crate::jobs::{submit, wait};
use kos_core::job::spec::slurm_options::Command;
use kos_core::job::spec::{self, Spec, submission};
use kos_types::limits::JOB_SPEC_BYTES_MAX;
use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read};
use std::path::{Path, PathBuf};

/// The header line that `sbatch` adds to every script. It gives the job network access, as Slurm does. The
/// trailing `# sbatch` marks the job for automatic removal.
pub(super) const MARK: &str = "#KOS --network=yes # sbatch";
/// Replaces [`MARK`] if the script itself turns the network off.
pub(super) const OFFLINE_MARK: &str = "#KOS --network=no # sbatch";

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult<Exit> {
    let mut request = Request::parse(Command::Sbatch, words)?;
    let (name, script, mode) = script(&request.parsed)?;
    let landing = Landing::find(&mount(tree))?;
    let (text, spec) = job_file(&script, &name, &mut request, &landing)?;
    let (parsed, script) = (request.parsed, String::from_utf8_lossy(&script));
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
    let job = submit::submit(tree, Path::new(&job_file_name(&name)), &text, mode)?;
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
fn script(parsed: &ParsedArgs) -> SlurmResult<(String, Vec<u8>, u32)> {
    let (name, text, mode) = match (parsed.value("wrap"), parsed.positional.first()) {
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
    // A job that submits `$0` passes its job file.
    let text = submission::detach(&spec::normalize(&text).map_err(|e| format!("error: {e}"))?);
    if !text.starts_with(b"#!") {
        let why = "error: This does not look like a batch script. Its first line must start with #! and the path to an interpreter.";
        return Err(why.into());
    }
    spec::check_placement(&text).map_err(|e| format!("error: {e}"))?;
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
fn turns_network_off(script: &[u8]) -> bool {
    let header = submission::header(script).map(|(_, line)| String::from_utf8_lossy(line));
    // The last line for a key counts.
    let lines: Vec<_> =
        header.filter(|line| line.starts_with("#KOS") && line.contains("--network")).collect();
    spec::parse(format!("#!/bin/sh\n{MARK}\n{}\ntrue\n", lines.join("\n")).as_bytes())
        .is_ok_and(|spec| !spec.network)
}

/// Returns the job file for a script, and what it asks for. Adds the script's own options to `request`.
fn job_file(
    script: &[u8],
    name: &str,
    request: &mut Request,
    landing: &Landing,
) -> SlurmResult<(Vec<u8>, Spec)> {
    let (header, is_offline) = (spec::header_options(script), turns_network_off(script));
    if !request.parsed.has("ignore-pbs") && !header.iter().any(|(name, _)| *name == "ignore-pbs") {
        request.parsed.prepend(pbs::translate(script)?);
    }
    let mut lines = vec![if is_offline { OFFLINE_MARK } else { MARK }.to_owned()];
    let local_times = header.iter().filter(|(name, _)| is_time(name) && !request.parsed.has(name));
    lines.extend(directives(local_times.map(|(name, value)| (*name, value.as_deref())))?);
    lines.extend(directives(request.for_job())?);
    lines.extend(request.parsed.positional.iter().skip(1).map(|word| submission::argument_line(word)));
    request.parsed.prepend(header.into_iter().map(|(name, value)| (name.to_owned(), value)));
    let parsed = &request.parsed;
    if !parsed.has("job-name") {
        lines.extend(directives([("job-name", Some(name))])?);
    }
    let requested = spec::parse(&submission::attach(script, &lines)).map_err(|e| format!("error: {e}"))?;
    if is_offline && (requested.ranks.is_some() || requested.has_element_jobs()) {
        return Err("error: a job on several nodes needs the network; remove --network=no".into());
    }
    check_deadline(&requested)?;
    warn_about_ignored("sbatch", &requested, parsed.has("verbose") || parsed.has("test-only"));
    lines.push(landing.submission(&requested, parsed.positional.first().map(Path::new))?.line());
    if let Some(work_dir) = landing.output_dir(&requested) {
        // Escape `%`, so that the directory's path is not expanded as a filename pattern.
        let dir = work_dir.to_string_lossy().replace('%', "%%");
        for (option, file) in output_files(&requested).into_iter().filter(|(_, file)| !file.starts_with('/'))
        {
            lines.extend(directives([(option, Some(&*format!("{dir}/{file}")))])?);
        }
    }
    Ok((submission::attach(script, &lines), requested))
}

fn check_deadline(requested: &Spec) -> Result<(), &'static str> {
    let (deadline, now) = (requested.slurm.as_ref().and_then(|slurm| slurm.deadline), times::now());
    let end =
        requested.begin.map_or(now, |begin| begin.unix_secs(now).max(now)) + requested.time_secs.unwrap_or(0);
    match deadline {
        Some(deadline) if deadline.unix_secs(now) < end => {
            Err("error: the job cannot end before its --deadline")
        }
        _ => Ok(()),
    }
}

/// Warns about the job's inert options. Unless `is_verbose` is set, warns only on a terminal, because workflow tools
/// expect Slurm's exact output.
pub(super) fn warn_about_ignored(command: &str, requested: &Spec, is_verbose: bool) {
    let ignored = requested.slurm.as_ref().map(|slurm| &slurm.ignored[..]).unwrap_or_default();
    if !ignored.is_empty() && (is_verbose || io::stderr().is_terminal()) {
        print_slurm_error(command, &format!("warning: these options have no effect: {}", ignored.join(", ")));
    }
}

/// Returns the job's `output` and `error` file patterns. Relative paths start at the job's working directory.
fn output_files(requested: &Spec) -> Vec<(&'static str, &str)> {
    let own = if requested.array.is_none() { "slurm-%j.out" } else { "slurm-%A_%a.out" };
    let output = Some(("output", requested.output.as_deref().unwrap_or(own)));
    output.into_iter().chain(requested.error.as_deref().map(|error| ("error", error))).collect()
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
    use super::super::error::SlurmError;
    use super::*;

    fn text(script: &str, words: &[&str]) -> Result<Spec, String> {
        let words: Vec<_> = words.iter().map(|&word| word.to_owned()).collect();
        let mut request = Request::parse(Command::Sbatch, &words)?;
        let with_landing = |landing| job_file(script.as_bytes(), "job.sh", &mut request, &landing);
        let (text, _) =
            Landing::find(Path::new("/none")).and_then(with_landing).map_err(|SlurmError(why)| why)?;
        assert_eq!(submission::detach(&text), script.as_bytes());
        Ok(spec::parse(&text).expect("a script"))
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
        assert!(
            text(SCRIPT, &["--deadline=now+4minutes", "x.sh"]).is_err_and(|why| why.contains("deadline"))
        );
        assert!(text(SCRIPT, &["--lic=a", "x.sh"]).is_err_and(|why| why.contains("--licenses")));
    }

    #[test]
    fn values_and_arguments_may_contain_quotes() {
        let word = "{\"it's\": 1} #";
        let spec = text(SCRIPT, &["-J", word, "x.sh", word]).expect("good");
        assert_eq!((spec.name.as_deref(), &spec.args[..]), (Some(word), &[word.to_owned()][..]));
    }

    #[test]
    fn pbs_lines_are_translated_or_refused() {
        let script = "#!/bin/sh\n#PBS -N old -t 1-3 -j oe\n#PBS -l nodes=1:ppn=2,walltime=1:00:00,mem=2gb\n";
        let spec = text(script, &["-Jnew", "x.sh"]).expect("good");
        assert_eq!((spec.tasks().count, spec.cpus, spec.time_secs), (3, Some(2), Some(3600)));
        assert_eq!((spec.name.as_deref(), spec.mem_bytes), (Some("new"), Some(2 << 30)));
        for script in ["#!/bin/sh\n#PBS -l host=a\n", "#!/bin/sh\n#BSUB -n 2\n"] {
            assert!(text(script, &["x.sh"]).is_err_and(|why| why.contains("line 2")));
            assert!(text(script, &["--ignore-pbs", "x.sh"]).is_ok());
        }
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
