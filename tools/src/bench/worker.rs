//! `kos bench-worker`: the job that runs the benchmark's tasks on one machine.

use super::mailbox::{self, Hello, Machine, Reply, Step};
use super::tcp::Server;
use crate::cli::{Failure, Outcome};
use std::fs::{self, File, TryLockError};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{io, thread};

#[derive(Debug, clap::Args)]
pub(crate) struct BenchWorker {
    /// Mount point of kosfs
    mount: PathBuf,
    /// ID of the run
    run: u64,
    /// Number of this worker
    number: usize,
    /// Address at which to listen for the other workers
    ip: IpAddr,
}

pub(super) fn run_dir(mount: &Path, run: u64) -> PathBuf {
    mount.join(format!("mem/.kos-bench-{run}"))
}

/// Runs tasks until the command cancels the job. If the command was killed, removes its files instead.
pub(crate) fn run(args: &BenchWorker) -> Outcome {
    let dir = run_dir(&args.mount, args.run);
    let failed = |error| Failure::io("run the benchmark in", &dir, &error);
    let lock = File::open(dir.join(mailbox::LOCK)).map_err(failed)?;
    let served = serve(args, &dir, &lock);
    // Every worker tries, because the removal fails while another worker still creates files.
    if is_abandoned(&lock).map_err(failed)? && dir.exists() {
        fs::remove_dir_all(&dir).map_err(|error| Failure::io("remove", &dir, &error))?;
    }
    served.map_err(failed)?;
    Err(Failure::new("`kos bench` has exited without stopping this job"))
}

fn serve(args: &BenchWorker, dir: &Path, lock: &File) -> io::Result<()> {
    let server = Server::start(args.ip).map_err(|error| format!("cannot listen at {}: {error}", args.ip));
    let hello = Hello { machine: describe_machine()?, server };
    mailbox::send(&mailbox::reply_path(dir, 0, args.number), &hello)?;
    let mut next_step = 1;
    while !is_abandoned(lock)? {
        let checked = Instant::now();
        while checked.elapsed() < mailbox::LIVENESS_INTERVAL {
            let Some(step) = mailbox::receive::<Step>(&mailbox::step_path(dir, next_step))? else {
                thread::sleep(mailbox::POLL);
                continue;
            };
            if let Some(task) = step.get(&args.number) {
                let reply: Reply = task.run(dir).map_err(|error| error.to_string());
                mailbox::send(&mailbox::reply_path(dir, next_step, args.number), &reply)?;
            }
            next_step += 1;
        }
    }
    Ok(())
}

fn is_abandoned(lock: &File) -> io::Result<bool> {
    match lock.try_lock_shared() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn describe_machine() -> io::Result<Machine> {
    let (system, processors) = (rustix::system::uname(), fs::read_to_string("/proc/cpuinfo")?);
    // Some architectures report no model name.
    let model = processors.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    Ok(Machine {
        host: system.nodename().to_string_lossy().into_owned(),
        version: kos_rpc::version::text().to_owned(),
        kernel: system.release().to_string_lossy().into_owned(),
        processor: model.map_or(std::env::consts::ARCH, |(_, name)| name).to_owned(),
        cores: thread::available_parallelism()?.get(),
    })
}
