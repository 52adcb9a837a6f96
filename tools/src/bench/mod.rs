//! `kos bench`: measures kosfs beside the network, memory and disks that it runs on.
//!
//! The command reads the cluster's free space (`survey`), decides how much it may write (`plan`), and starts
//! a job on each machine (`run`). The jobs (`worker`) receive their steps through files (`mailbox`) and time
//! them (`workloads`, `tcp`). The `report` module compares the results with the hardware.

mod mailbox;
mod plan;
mod report;
mod run;
mod survey;
mod tcp;
mod transports;
pub(crate) mod worker;
mod workloads;

use crate::cli::progress::{Progress, Unit};
use crate::cli::{Exit, Failure, Outcome, parse_size, print_error, print_line};
use crate::jobs::MountSelector;
use crate::jobs::tree::JobsDir;
use mailbox::Step;
use plan::{MIB, Plan, Scope};
use report::{Report, Samples, Section};
use run::Run;
use serde_json::json;
use std::time::Duration;
use survey::Survey;
use workloads::{Limits, Task, Workload};

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit codes: 0 success, 1 failure or interruption, 2 usage error, 3 not running.")]
pub(crate) struct Bench {
    /// Maximum amount of data that a machine writes in one measurement. The command writes less if space is short
    #[arg(long, value_name = "SIZE", default_value = "4G", value_parser = parse_data_size)]
    size: u64,
    /// Time after which a measurement stops, from 0.01 to 30
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = parse_seconds)]
    seconds: Duration,
    /// Skip a machine if its benchmark job has not started after this many seconds, from 1 to 3600
    #[arg(long, value_name = "SECONDS", default_value = "20", value_parser = parse_wait)]
    wait: u64,
    /// Print the report as a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: MountSelector,
}

fn parse_data_size(text: &str) -> Result<u64, String> {
    let bytes = parse_size(text)?;
    if bytes < MIB { Err("the size must be at least 1M".to_owned()) } else { Ok(bytes) }
}

fn parse_wait(text: &str) -> Result<u64, String> {
    Some(kos_types::units::seconds(text)?)
        .filter(|&secs| secs <= 3600)
        .ok_or_else(|| "the limit is one hour".to_owned())
}

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds = kos_types::units::duration(text)
        .ok()
        .map(|time| time.as_secs_f64())
        .filter(|seconds| (0.01..=30.0).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or_else(|| "use a number from 0.01 to 30".to_owned())
}

pub(crate) fn run(args: &Bench) -> Outcome {
    let (jobs, mount) = (JobsDir::open(&args.place)?, args.place.dir()?);
    let survey = Survey::read(&mount)?;
    let plan = Plan::new(&survey.space, args.size).ok_or_else(|| {
        Failure::new("too little free disk space: the benchmark uses at most a tenth of it; see `kos disk`")
    })?;
    let mut run = Run::create(&mount)?;
    let report = run
        .start(&jobs, &survey.hosts, Duration::from_secs(args.wait))
        .and_then(|()| measure(&mut run, &survey, plan, args.seconds));
    let failures = run.clean_up();
    for failure in &failures {
        print_error(&failure.message);
    }
    let report = report?;
    print_line(if args.json { format!("{:#}", json!(report)) } else { report.text() });
    Ok(if failures.is_empty() { Exit::Done } else { Exit::Failed })
}

fn measure(run: &mut Run, survey: &Survey, plan: Plan, time: Duration) -> Outcome<Report> {
    let machines: Vec<_> = run.workers.iter().map(|worker| worker.hello.machine.clone()).collect();
    let threads = plan.threads(machines.iter().map(|machine| machine.cores).min().unwrap_or(1));
    let mut notes = [&survey.notes[..], &run.left_out, &plan.notes()].concat();
    let disk_speed = workloads::time_disks(&survey.local_disks, Limits { bytes: plan.disk_bytes, time })
        .inspect_err(|error| notes.push(format!("The disks were not measured: {error}.")))
        .ok();

    let scopes = Scope::all(machines.len(), threads);
    let mut progress = Progress::new("measuring", Unit::Items("steps"));
    let (mut done, total) = (0, (scopes.len() * Workload::ALL.len()) as u64);
    let (mut sections, mut has_tcp) = (Vec::new(), true);
    for scope in scopes {
        let mut samples = Samples::new();
        for workload in Workload::ALL {
            progress.update(done, total);
            done += 1;
            let is_possible = match workload {
                Workload::TcpStream => has_tcp && machines.len() > 1,
                Workload::TcpRoundTrips => has_tcp,
                Workload::WriteMemory => plan.memory_bytes.is_some(),
                _ => true,
            };
            if !is_possible {
                continue;
            }
            // kosfs uses several connections even for one thread, so the network's capacity is the reference.
            let threads = if workload == Workload::TcpStream { threads } else { scope.threads };
            match run.execute(&step(run, plan, scope, workload, threads, time))? {
                Ok(sample) => samples.extend([(workload, sample)]),
                // A firewall may allow only kosfs's own port.
                Err(why) if matches!(workload, Workload::TcpStream | Workload::TcpRoundTrips) => {
                    notes.push(format!("TCP was not measured: {why}."));
                    has_tcp = false;
                }
                Err(why) => return Err(Failure::new(format!("{} failed: {why}", workload.title()))),
            }
        }
        sections.push(Section::new(scope, &samples, disk_speed, &survey.space));
    }
    let transports = transports::compare(&survey.rdma_nodes, &survey.local_dirs, time, &mut notes);
    let (version, erasure_code) = (kos_rpc::version::text().to_owned(), survey.erasure_code.clone());
    Ok(Report { version, erasure_code, machines, plan, disk_speed, sections, transports, notes })
}

/// Assigns a workload to the machines of a scope. Each machine's data is read by the next machine, which has
/// not cached it.
fn step(run: &Run, plan: Plan, scope: Scope, workload: Workload, threads: usize, time: Duration) -> Step {
    let uses_memory = matches!(workload, Workload::WriteMemory | Workload::PageFaults | Workload::Read);
    let (class, bytes) = match plan.memory_bytes {
        Some(bytes) if uses_memory => (plan::MEMORY, bytes),
        _ => (plan::DISK, plan.disk_bytes),
    };
    let assign = |index: usize| {
        let (source, next) = (&run.workers[index], &run.workers[(index + 1) % run.workers.len()]);
        let task = Task {
            workload,
            threads,
            limits: Limits { bytes: bytes / threads as u64, time },
            prefix: format!("{class}/{}-{}-{index}", scope.machines, scope.threads),
            server: source.hello.server.clone(),
        };
        (if workload.is_reading() { next.number } else { source.number }, task)
    };
    (0..scope.machines).map(assign).collect()
}
