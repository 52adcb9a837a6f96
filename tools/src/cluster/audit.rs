//! `kos audit` lists the audit log. This module also records the commands that change machines and disks, because
//! no mount sees them.

use crate::cli::commands::Command;
use crate::cli::{DataDirArgs, Exit, Failure, Outcome, print_error, print_line};
use crate::jobs::ps::uid_of;
use crate::jobs::{MountSelector, table};
use crate::node::data_dir::DataDir;
use crate::node::memory_tier;
use kos_types::accounts::show_user;
use kos_types::admin::{AUDIT_FILE, RECORDS_MAX};
use kos_types::{printable, units, utc};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, UNIX_EPOCH};
use std::{iter, thread};

/// How long a finished command waits for the mount to record it.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct Audit {
    /// List only the actions of this user (name or user ID), including actions that the user ran with sudo
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// List only the actions on the machine with this host name
    #[arg(long, value_name = "HOST")]
    machine: Option<String>,
    /// List only the actions that contain this text, such as `snapshot`
    #[arg(long, value_name = "TEXT")]
    action: Option<String>,
    /// List only the actions that are more recent than this duration, such as 12h for the last 12 hours
    #[arg(long, value_name = "DURATION", value_parser = units::seconds)]
    since: Option<u64>,
    /// List only the actions that failed
    #[arg(long)]
    failed: bool,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: MountSelector,
}

pub(crate) fn run(args: &Audit) -> Outcome {
    let mount = args.place.dir()?;
    let uid = args.user.as_deref().map(uid_of).transpose()?;
    let path = mount.join(AUDIT_FILE);
    let log = fs::read_to_string(&path).map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotConnected => Failure::not_mounted(&mount),
        _ => Failure::io("read", &path, &error),
    })?;
    let parse = |line: &str| {
        serde_json::from_str::<Value>(line)
            .map_err(|_| Failure::new(format!("cannot read {}: {line}", path.display())))
    };
    let mut records = log.lines().map(parse).collect::<Outcome<Vec<_>>>()?;
    if records.len() >= RECORDS_MAX {
        print_error(format_args!("the audit log retains only the latest {RECORDS_MAX} actions"));
    }
    let now = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    let start = args.since.map(|secs| utc(now.saturating_sub(secs).cast_signed()));
    records.retain(|record| {
        uid.is_none_or(|uid| record["uid"] == uid || record["login_uid"] == uid)
            && args.machine.as_deref().is_none_or(|host| text(record, "machine") == host)
            && args.action.as_deref().is_none_or(|part| text(record, "action").contains(part))
            && start.as_deref().is_none_or(|start| text(record, "time") >= start)
            && (!args.failed || text(record, "result") != "ok")
    });
    if args.json {
        print_line(format_args!("{:#}", Value::Array(records)));
        return Ok(Exit::Done);
    }
    let row = |record: &Value| {
        ["time", "uid", "login_uid", "machine", "result", "action"].map(|key| match &record[key] {
            Value::Number(uid) => show_user(&uid.to_string()),
            _ => printable(text(record, key)).into_owned(),
        })
    };
    let head = ["TIME", "USER", "LOGIN", "MACHINE", "RESULT", "ACTION"].map(str::to_owned);
    print_line(table::render(&iter::once(head).chain(records.iter().map(row)).collect::<Vec<_>>(), None));
    Ok(Exit::Done)
}

fn text<'a>(record: &'a Value, key: &str) -> &'a str {
    record[key].as_str().unwrap_or("-")
}

/// A command that `kos` itself reports to the audit log.
pub(crate) struct AuditedCommand {
    text: String,
    place: Cluster,
}

/// How to find the cluster whose log gets the record.
enum Cluster {
    OfNode(DataDirArgs),
    AtMount(PathBuf),
}

impl AuditedCommand {
    pub(crate) fn of(command: &Command) -> Option<Self> {
        let place = match command {
            // The arguments are left out, because they include the join token.
            Command::Join(args) => return Some(Self::named("kos join".into(), &args.place)),
            // A key command may contain a secret.
            Command::Key(args) => return Some(Self::named("kos key".into(), &args.place)),
            Command::Up(args) => {
                let (bytes, node) = (args.tier_ram?, DataDir::primary(&args.place).ok()?);
                let text = format!("kos up --tier-ram {bytes}");
                return memory_tier::is_new_size(&node, bytes).then(|| Self::named(text, &args.place));
            }
            Command::Init(args) => Cluster::OfNode(args.up.place.clone()),
            Command::Token(args) if args.withdraw.is_some() => Cluster::OfNode(args.place.clone()),
            Command::Forget(args) => Cluster::OfNode(args.place.clone()),
            // Only root can write to the log.
            Command::Snap(args) if rustix::process::geteuid().is_root() => {
                Cluster::AtMount(crate::files::locate(args.promoted_dir()?).ok()?.mount)
            }
            Command::Disk(args) if args.change.is_some() => Cluster::OfNode(args.at.place().ok()?),
            _ => return None,
        };
        let words: Vec<_> =
            std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
        Some(Self { text: format!("kos {}", printable(&words.join(" "))), place })
    }

    fn named(text: String, place: &DataDirArgs) -> Self {
        Self { text, place: Cluster::OfNode(place.clone()) }
    }

    /// Records the command through this machine's mount. A stopped machine and a guest have no log to write to.
    pub(crate) fn record(self, has_succeeded: bool) {
        let mount = match self.place {
            Cluster::OfNode(place) => DataDir::primary(&place)
                .and_then(|node| MountSelector { mount: PathBuf::new(), state: Some(node.path) }.dir()),
            Cluster::AtMount(mount) => Ok(mount),
        };
        let Ok(mount) = mount else { return };
        let line = format!("{}\t{}", self.text, if has_succeeded { "ok" } else { "failed" });
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || {
            let log = File::options().write(true).open(mount.join(AUDIT_FILE));
            sender.send(log.and_then(|mut log| log.write_all(line.as_bytes())))
        });
        let written =
            receiver.recv_timeout(RECORD_TIMEOUT).unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
        if let Err(error) = written
            && has_succeeded
            && error.kind() != ErrorKind::NotFound
        {
            print_error(format_args!("this command may be missing from the audit log: {error}"));
        }
    }
}
