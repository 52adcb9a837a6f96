//! `kos maintenance`: takes a machine out of service for a while, and says whether it may be stopped.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use kos_types::admin::{MAINTENANCE_SECS_MAX, NONE};
use kos_types::{units, utc};
use kos_view::stop;
use serde_json::{Value, json};

use crate::cli::{Exit, Failure, Outcome, print_error, print_line, shell_quote};
use crate::files::maintenance::{Expiry, begin, end, find_machine};
use crate::jobs::{MountSelector, moving, table};
use crate::node::status::read_cluster;

const POLL: Duration = Duration::from_millis(500);
/// The leader polls each node twice a second, so it notices a stop within this time.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(1500);
const RECONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Maintenance {
    /// Start no new jobs on a machine, move the leadership away from it, and wait for it if it stops
    ///
    /// The machine keeps its data, and its running jobs continue. Repeat the command to change the reason or the expiry.
    Begin {
        #[command(flatten)]
        target: Target,
        /// Text that all users see in `kos status` and `sinfo -R`
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        reason: String,
        /// End the maintenance after this time, at most 7d. Until then, the machine's data is not rebuilt elsewhere.
        /// With `none`, the maintenance does not expire, and rebuilds wait only as long as for any stopped machine
        #[arg(long = "for", value_name = "DURATION", default_value = "4h", value_parser = parse_expiry)]
        expiry: Expiry,
        /// Restart the machine's running jobs on other machines within this time, as `kos move` does
        #[arg(long, value_name = "DURATION", value_parser = units::seconds)]
        within: Option<u64>,
    },
    /// Say whether a machine may be stopped now
    ///
    /// A machine may be stopped if it runs no tasks, and the other machines can serve all files without it.
    /// The check ignores files that have no parity, such as those of class scratch.
    #[command(
        after_help = "Exit codes: 0 it may be stopped, 1 failure, 2 usage error, 3 not running, 4 not now."
    )]
    Check {
        #[command(flatten)]
        target: Target,
        /// Wait until the machine may be stopped
        #[arg(long)]
        wait: bool,
        /// Stop waiting after this time, such as 90 or 10m
        #[arg(long, value_name = "DURATION", value_parser = units::duration, requires = "wait")]
        timeout: Option<Duration>,
    },
    /// Return a machine to service
    End(Target),
    /// List the machines that are in maintenance
    List {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        place: MountSelector,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// Node name such as node-3, or the host name of a machine [default: this machine]
    #[arg(value_name = "NODE")]
    node: Option<String>,
    #[command(flatten)]
    place: MountSelector,
}

fn parse_expiry(text: &str) -> Result<Expiry, String> {
    match (text != NONE).then(|| units::seconds(text)).transpose()? {
        Some(secs) if !(1..=MAINTENANCE_SECS_MAX).contains(&secs) => {
            Err("expected at most 7d, or none".to_owned())
        }
        secs => Ok(Expiry(secs)),
    }
}

pub(crate) fn run(command: &Maintenance) -> Outcome {
    match command {
        Maintenance::Begin { target, reason, expiry, within } => {
            let (mount, machine) = target.find()?;
            // The leadership may move at once, and a new leader does not know the workers for a moment.
            let status = status_with_workers(&mount, &machine)?;
            begin(&mount, &machine, *expiry, reason)?;
            if expiry.0.is_some() {
                warn_of_replaced_drain(&status, &machine);
            }
            print_line(format_args!(
                "{machine} is in maintenance; `kos maintenance check --wait {machine}` waits until you may stop it"
            ));
            if let Some(secs) = within {
                let workers: Vec<_> =
                    stop::workers(&status, &machine).filter_map(|worker| worker["name"].as_str()).collect();
                moving::evacuate(&target.place, &workers, *secs)?;
            }
        }
        Maintenance::Check { target, wait, timeout } => return check(target, *wait, *timeout),
        Maintenance::End(target) => {
            let (mount, machine) = target.find()?;
            end(&mount, &machine)?;
            print_line(format_args!("{machine} is not in maintenance"));
        }
        Maintenance::List { json, place } => list(&status(&place.dir()?)?, *json),
    }
    Ok(Exit::Done)
}

fn status(mount: &Path) -> Outcome<Value> {
    let is_mounted = crate::process::mounts::resolve(mount).and_then(|dir| crate::process::mounts::at(&dir));
    if !is_mounted.is_ok_and(|found| found.is_some_and(|found| found.is_kosfs())) {
        return Err(Failure::not_mounted(mount));
    }
    read_cluster(mount).map(Value::Object)
}

fn status_with_workers(mount: &Path, machine: &str) -> Outcome<Value> {
    let deadline = Instant::now() + RECONNECTION_TIMEOUT;
    loop {
        let status = status(mount)?;
        if !stop::has_unknown_tasks(&status, machine) || Instant::now() >= deadline {
            return Ok(status);
        }
        sleep(POLL);
    }
}

fn warn_of_replaced_drain(before: &Value, machine: &str) {
    let mut windows = before["maintenance"].as_array().into_iter().flatten();
    if let Some(drain) = windows.find(|window| window["machine"] == machine && window["until"].is_null()) {
        let reason = shell_quote(drain["reason"].as_str().unwrap_or_default().as_ref());
        print_error(format_args!(
            "warning: {machine} was in maintenance without an expiry; to keep jobs off it afterwards, do not end the \
             maintenance, but run: kos maintenance begin {machine} --for none --reason={reason}"
        ));
    }
}

impl Target {
    /// Returns the mount point, and the name of the machine.
    fn find(&self) -> Outcome<(std::path::PathBuf, String)> {
        let mount = self.place.dir()?;
        let machine =
            find_machine(&status(&mount)?, &self.node.clone().unwrap_or_else(kos_rpc::local_hostname))?;
        Ok((mount, machine))
    }
}

/// Reads the status a second time if it shows no risk, because another machine may have just stopped.
fn confirmed_status(mount: &Path, machine: &str) -> Outcome<Value> {
    let first = status(mount)?;
    if !stop::risks(&first, machine).is_empty() {
        return Ok(first);
    }
    sleep(CONFIRMATION_DELAY);
    status(mount)
}

fn check(target: &Target, waits: bool, timeout: Option<Duration>) -> Outcome {
    let (start, (mount, machine), mut reported) = (Instant::now(), target.find()?, String::new());
    loop {
        let why = match confirmed_status(&mount, &machine) {
            Ok(status) => {
                let risks = stop::risks(&status, &machine);
                Vec::from_iter(risks.iter().map(ToString::to_string)).join("; ")
            }
            // The status is unavailable for a moment while the leadership moves.
            Err(failure) if waits && failure.exit != Exit::NotRunning => failure.message,
            Err(failure) => return Err(failure),
        };
        if why.is_empty() {
            print_line(format_args!("{machine} may be stopped now"));
            return Ok(Exit::Done);
        }
        if !waits || timeout.is_some_and(|timeout| start.elapsed() >= timeout) {
            print_line(format_args!("{machine} should not be stopped now: {why}"));
            return Ok(Exit::Degraded);
        }
        if why != reported {
            print_line(format_args!("waiting to stop {machine}: {why}"));
            reported = why;
        }
        sleep(POLL);
    }
}

fn list(status: &Value, as_json: bool) {
    let windows = status["maintenance"].as_array().map_or(&[][..], Vec::as_slice);
    if as_json {
        return print_line(format_args!("{:#}", json!(windows)));
    }
    let row = |window: &Value| {
        let text = |key: &str| window[key].as_str().unwrap_or_default().to_owned();
        let time = |key: &str| window[key].as_i64().map_or_else(|| "-".to_owned(), |secs| utc(secs) + "Z");
        [text("machine"), time("since"), time("until"), text("reason")]
    };
    let head = ["MACHINE", "SINCE", "UNTIL", "REASON"].map(str::to_owned);
    print_line(table::render(&Vec::from_iter([head].into_iter().chain(windows.iter().map(row))), None));
}
