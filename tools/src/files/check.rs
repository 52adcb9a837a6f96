//! `kos check`: starts the filesystem checker on the leader, and prints its findings as they arrive.

use crate::cli::progress::{Progress, Unit, size};
use crate::cli::{Exit, Failure, Outcome, print_line};
use crate::files::locate;
use crate::jobs::MountSelector;
use kos_types::check::{CheckOptions, CheckRequest, CheckStatus, CheckSummary, Finding};
use kos_types::{Ino, VIEWS};
use serde_json::json;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
pub(crate) struct Check {
    /// Check only this file or directory, including its versions in snapshots, and skip the metadata checks [default:
    /// the whole mount]
    #[arg(value_name = "PATH")]
    path: Option<PathBuf>,
    /// Also read every shard and verify its checksums, to find corrupted data
    #[arg(long)]
    deep: bool,
    /// Continue an interrupted deep check: do not read the data again that it found intact. After a restart or
    /// a change of the leader, all data is read
    #[arg(long, requires = "deep")]
    resume: bool,
    /// Start background repairs of the files that lack protection. The command does not wait for the repairs, and
    /// cannot repair lost data or metadata
    #[arg(long)]
    repair: bool,
    /// Print one JSON object for each problem, and a summary as the last line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: MountSelector,
}

pub(crate) fn run(args: &Check) -> Outcome {
    let found = locate(&args.path.clone().map_or_else(|| args.at.dir(), Ok)?)?;
    let inode = fs::metadata(&found.path).map_err(|error| Failure::io("read", &found.path, &error))?.ino();
    let below = (found.path != found.mount).then_some(inode);
    // Control files have inode numbers in the last view.
    if below.is_some_and(|inode| Ino(inode).view() == VIEWS - 1) {
        return Err(Failure::new(format!(
            "{} is not stored data; to check everything, leave out the path",
            found.path.display()
        )));
    }
    let check = RunningCheck::start(
        &found.mount,
        CheckOptions { below, deep: args.deep, repair: args.repair, resume: args.resume },
    )?;
    let (problems, summary) = check.follow(|finding| print_finding(finding, &found.mount, args.json))?;
    if args.json {
        print_line(json!({ "problems": problems, "checked": summary }));
    } else {
        print_summary(args, problems, &summary);
    }
    Ok(if problems == 0 { Exit::Done } else { Exit::Failed })
}

struct RunningCheck {
    file: PathBuf,
    id: u64,
}

impl RunningCheck {
    fn start(mount: &Path, options: CheckOptions) -> Outcome<Self> {
        // Some JSON parsers round larger numbers.
        let check = Self { file: mount.join(CheckStatus::FILE), id: RandomState::new().hash_one(()) >> 11 };
        let mut waiting = Progress::new("waiting for another check to end", Unit::Bytes);
        loop {
            match check.send(&CheckRequest::Start { id: check.id, options }) {
                Ok(()) => return Ok(check),
                Err(error) if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::WouldBlock) => {
                    waiting.update(0, 0)
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    return Err(Failure::new("kos check needs a mount of the whole filesystem"));
                }
                Err(error) => return Err(Failure::io("write", &check.file, &error)),
            }
            thread::sleep(POLL * 10);
        }
    }

    fn send(&self, request: &CheckRequest) -> std::io::Result<()> {
        File::options().write(true).open(&self.file)?.write_all(&serde_json::to_vec(request)?)
    }

    fn status(&self) -> Outcome<CheckStatus> {
        let text = fs::read(&self.file).map_err(|error| Failure::io("read", &self.file, &error))?;
        match serde_json::from_slice::<CheckStatus>(&text) {
            Ok(status) if status.id == self.id => Ok(status),
            Ok(_) => Err(unfinished("the leader has changed, or another check has replaced it")),
            Err(_) => Err(unfinished(String::from_utf8_lossy(&text).trim_end())),
        }
    }

    /// Passes each finding to `print`. Returns their number and the summary.
    fn follow(&self, print: impl Fn(Finding)) -> Outcome<(u64, CheckSummary)> {
        let send = |request| self.send(&request).map_err(|error| Failure::io("write", &self.file, &error));
        let (mut findings, mut phase, mut bar) = (0, String::new(), Progress::new("starting", Unit::Bytes));
        loop {
            let status = self.status()?;
            if status.phase != phase {
                bar = Progress::new(&status.phase, Unit::Items("items"));
                phase = status.phase;
            }
            if status.findings.is_empty() {
                bar.update(status.progress.0, status.progress.1);
                thread::sleep(POLL);
            } else {
                bar.clear();
                findings += status.findings.len() as u64;
                status.findings.into_iter().for_each(&print);
            }
            if let Some(outcome) = status.outcome {
                send(CheckRequest::End { id: self.id })?;
                return outcome.map(|summary| (findings, summary)).map_err(|why| unfinished(&why));
            }
            send(CheckRequest::Continue { id: self.id, findings })?;
        }
    }
}

fn unfinished(why: &str) -> Failure {
    Failure::new(format!("the check did not finish: {why}"))
}

fn print_finding(mut finding: Finding, mount: &Path, as_json: bool) {
    finding.path = finding.path.map(|path| format!("{}{path}", mount.display()));
    if as_json {
        return print_line(json!(finding));
    }
    let subject = match (finding.path, finding.inode) {
        // A file name must not forge lines or control the terminal.
        (Some(path), _) if path.contains(char::is_control) => format!("{path:?}: "),
        (Some(path), _) => format!("{path}: "),
        (None, Some(inode)) => format!("inode {inode}: "),
        (None, None) => String::new(),
    };
    print_line(format_args!(
        "{:9} {subject}{}",
        json!(finding.kind).as_str().unwrap_or_default(),
        finding.detail
    ));
}

fn print_summary(args: &Check, problems: u64, summary: &CheckSummary) {
    for part in &summary.skipped {
        print_line(format_args!("not checked: {part}"));
    }
    let mut parts = vec![format!("stripes: {}", summary.stripes), format!("shards: {}", summary.shards)];
    parts.extend(args.deep.then(|| format!("verified: {}", size(summary.bytes_verified))));
    if summary.inodes > 0 {
        parts.push(format!(
            "inodes: {}, equal metadata replicas: {}",
            summary.inodes, summary.metadata_replicas
        ));
    }
    let count = match problems {
        0 => "no problems".to_owned(),
        1 => "1 problem".to_owned(),
        _ => format!("{problems} problems"),
    };
    print_line(format_args!("found {count} ({})", parts.join(", ")));
    if problems > 0 && args.repair {
        print_line(
            "repairs of exposed, volatile and degraded files are queued; kos status shows their progress",
        );
    }
}
