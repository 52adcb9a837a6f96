//! `seff`: shows how much of its cores and its memory a job has used.

use super::entries::{SlurmFilter, find};
use super::error::SlurmResult;
use super::fields::{Field, FieldFormatter, format_duration};
use super::options;
use crate::cli::print_line;
use crate::jobs::tree::JobsDir;

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult {
    let parsed = options::parse("", words, false)?;
    let [id] = &parsed.positional[..] else { return Err("error: usage: seff JOB_ID".into()) };
    let (entries, _) =
        find(tree, &SlurmFilter { jobs: vec![id], includes_finished: true, ..SlurmFilter::default() })?;
    let entry = entries.first().ok_or("error: Invalid job id specified")?;
    let formatter = FieldFormatter::new(tree);
    let value = |field| formatter.value(entry, field);
    let (job, spec) = (entry.job.status.count("id"), entry.job.spec(tree));
    print_line(format_args!("Job ID: {job}\nCluster: {}", value(Field::Cluster)));
    print_line(format_args!("User/Group: {}/{}", value(Field::User), value(Field::Group)));
    let exit = entry.exit.map(|status| format!(" (exit code {status})")).unwrap_or_default();
    print_line(format_args!("State: {}{exit}\nCores: {}", value(Field::State), value(Field::Cores)));
    let Some((cpu_secs, bytes)) = formatter.usage(entry) else {
        print_line(match entry.task {
            Some(_) => format!(
                "kosfs measures only the whole array; see {}",
                tree.job(job).dir.join("metrics").display()
            ),
            None => "The usage is known once the job has run.".to_owned(),
        });
        return Ok(());
    };
    let secs = formatter.seconds(entry);
    let reserved = secs * value(Field::Cores).parse().unwrap_or(1);
    let percent = |used: f64, of: u64| if of == 0 { 0.0 } else { 100.0 * used / of as f64 };
    let megabytes = |bytes: u64| format!("{:.2} MB", bytes as f64 / f64::from(1 << 20));
    print_line(format_args!("CPU Utilized: {}", format_duration(cpu_secs as u64)));
    let share = percent(cpu_secs, reserved);
    print_line(format_args!("CPU Efficiency: {share:.2}% of {} core-walltime", format_duration(reserved)));
    print_line(format_args!(
        "Job Wall-clock time: {}\nMemory Utilized: {}",
        format_duration(secs),
        megabytes(bytes)
    ));
    if let Some(limit) = spec.mem_bytes {
        print_line(format_args!(
            "Memory Efficiency: {:.2}% of {}",
            percent(bytes as f64, limit),
            megabytes(limit)
        ));
    }
    Ok(())
}
