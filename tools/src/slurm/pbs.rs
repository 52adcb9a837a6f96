//! Translates a script's `#PBS` lines to Slurm's options, as Slurm's `sbatch` does.

use kos_core::job::spec::submission;

use super::options;

/// The options of `qsub` under the names of Slurm's. A name with `pbs-` has no direct equivalent.
const OPTIONS: &str = "account=A array=t pbs-array=J chdir=d error=e hold,h job-name=N mail-type=m mail-user=M output=o \
    partition=q pbs-join=j pbs-keep=k pbs-resources=l pbs-rerun=r pbs-shell=S pbs-variables=v pbs-all-variables,V \
    pbs-attribute=W";

type Options = Vec<(String, Option<String>)>;

pub(super) fn translate(script: &[u8]) -> Result<Options, String> {
    let mut all = Options::new();
    for (number, line) in submission::header(script) {
        let result = match line.strip_prefix(b"#PBS") {
            Some(words) => translate_line(&String::from_utf8_lossy(words), &mut all),
            None if line.starts_with(b"#BSUB") => Err("#BSUB lines are not supported".to_owned()),
            None => Ok(()),
        };
        result.map_err(|why| {
            format!("error: line {number}: {why}; write the line for #SBATCH, or skip such lines with --ignore-pbs")
        })?;
    }
    Ok(all)
}

fn translate_line(line: &str, all: &mut Options) -> Result<(), String> {
    let parsed = options::parse(OPTIONS, &kos_core::job::spec::header_words(line, true)?, false)?;
    if let Some(word) = parsed.positional.first() {
        return Err(format!("{word:?}: an option must start with a dash"));
    }
    for (name, value) in parsed.options() {
        let text = value.unwrap_or_default();
        let (name, value) = match name {
            "pbs-array" => ("array", value.map(str::to_owned)),
            "pbs-rerun" => (if text == "n" { "no-requeue" } else { "requeue" }, None),
            "pbs-variables" => ("export", Some(format!("ALL,{text}"))),
            "pbs-attribute" => {
                let jobs = text.strip_prefix("depend=").ok_or("#PBS -W supports only depend=")?;
                ("dependency", Some(jobs.to_owned()))
            }
            "pbs-resources" => {
                text.split(',').try_for_each(|resource| translate_resource(resource, all))?;
                continue;
            }
            // Slurm's defaults join the streams, pass all variables, and take the shell from the first line.
            "pbs-join" | "pbs-keep" | "pbs-shell" | "pbs-all-variables" => continue,
            _ => (name, value.map(str::to_owned)),
        };
        all.push((name.to_owned(), value));
    }
    Ok(())
}

/// Translates one item of `-l`, such as `walltime=1:00:00` or `nodes=2:ppn=8`.
fn translate_resource(resource: &str, all: &mut Options) -> Result<(), String> {
    let parts =
        if resource.starts_with("walltime=") { vec![resource] } else { resource.split(':').collect() };
    for part in parts {
        let (name, value) = match part.split_once('=') {
            Some(("walltime", value)) => ("time", value),
            Some(("nodes" | "select", value)) => ("nodes", value),
            Some(("ppn" | "mpiprocs", value)) => ("ntasks-per-node", value),
            Some(("procs", value)) => ("ntasks", value),
            Some(("ncpus", value)) => ("mincpus", value),
            Some(("gpus" | "ngpus", value)) => ("gpus-per-node", value),
            Some(("mem", value)) => ("mem", value),
            Some(("pmem", value)) => ("mem-per-cpu", value),
            _ => return Err(format!("the PBS resource {part} is not supported")),
        };
        all.push((name.to_owned(), Some(value.to_owned())));
    }
    Ok(())
}
