//! Executes the commands of `sys/admin`. They exist because operators cannot open a job's `ctl` file, which would let
//! them enter the job, and because Linux reserves the quota attributes for root.

use kos_types::admin::{COMMANDS_FILE, NONE};
use kos_types::{Error, Fabric, FileKind, Ino, JobId, JobOp, Kind, Op, ROOT, Result};

use super::audit::audited;
use super::replies::map_errno;
use super::{FuseResult, ReplyFn, RequestContext, RequestHandler};
use crate::control::MOUNT_ROOT;
use crate::fs::{is_privileged, parse_job_command};

const COMMAND_BYTES_MAX: usize = 8192;
const QUOTA: &str = "trusted.kos.quota";

/// A change of a quota attribute. A `value` of `None` removes the quota.
struct QuotaChange {
    dir: Ino,
    name: String,
    value: Option<String>,
}

fn invalid() -> Error {
    Error::new(Kind::Invalid, "invalid command; read sys/admin for the list of commands")
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T> {
    text.parse().map_err(|_| invalid())
}

impl<F: Fabric + 'static> RequestHandler<F> {
    /// Executes one command. The kernel checked the caller's permission when the file was opened.
    pub(super) fn run_operator_command(
        &self,
        data: &[u8],
        context: RequestContext,
        reply: impl ReplyFn<u32>,
    ) {
        let len = data.len() as u32;
        let reply = move |done: FuseResult<()>| reply(done.map(|()| len));
        let data = data.strip_suffix(b"\n").unwrap_or(data);
        let timeout = self.start_timeout(context);
        let command = str::from_utf8(data).ok().filter(|text| text.len() <= COMMAND_BYTES_MAX);
        let done = match command.and_then(|text| text.split_once(' ')) {
            Some(("cancel", target)) => self.cancel_job(target),
            Some(("move", words)) => self.move_job(words),
            Some(("quota", words)) => match self.quota_change(words, context.uid()) {
                // The handlers of attributes have their own timeout, and record the action.
                Ok(QuotaChange { dir, name, value }) => {
                    drop(timeout);
                    return match value {
                        Some(value) => {
                            self.setxattr(dir, (name.as_bytes(), value.as_bytes()), 0, context, reply)
                        }
                        None => self.removexattr(dir, name.as_bytes(), context, reply),
                    };
                }
                Err(e) => Err(e),
            },
            _ => Err(invalid()),
        };
        let action =
            self.action(format!("write {COMMANDS_FILE}: {}", String::from_utf8_lossy(data)), context);
        audited::<()>(action, reply)(map_errno(done));
    }

    fn cancel_job(&self, target: &str) -> Result<()> {
        let op = match target.split_once(' ') {
            Some((job, task)) => JobOp::CancelTask(JobId(number(job)?), number(task)?),
            None => JobOp::Cancel(JobId(number(target)?)),
        };
        self.fs.fabric.propose(Op::Job(op)).map(drop)
    }

    fn move_job(&self, words: &str) -> Result<()> {
        let (job, arguments) = words.split_once(' ').ok_or_else(invalid)?;
        let op = parse_job_command(JobId(number(job)?), format!("move {arguments}").trim_end().as_bytes());
        self.fs.fabric.propose(Op::Job(op.ok_or_else(invalid)?)).map(drop)
    }

    /// Parses `LIMITS OWNER`. A limit that is not given keeps its value.
    fn quota_change(&self, words: &str, uid: u32) -> Result<QuotaChange> {
        let (limits, owner) =
            words.split_once(' ').filter(|(limits, _)| !limits.is_empty()).ok_or_else(invalid)?;
        let (dir, name) = match owner.strip_prefix('/') {
            Some(path) => (self.reachable_dir(path, uid)?, QUOTA.to_owned()),
            None if owner == "default" => (ROOT, format!("{QUOTA}.default")),
            None => (ROOT, format!("{QUOTA}.uid.{}", number::<u32>(owner)?)),
        };
        if limits == NONE {
            return Ok(QuotaChange { dir, name, value: None });
        }
        let current = match self.fs.xattr(dir, name.as_bytes()) {
            Err(e) if e.kind() == Kind::NoAttr => String::new(),
            value => String::from_utf8_lossy(&value?).into_owned(),
        };
        let unchanged = current
            .split_whitespace()
            .filter(|word| word.split_once('=').is_some_and(|(key, _)| !limits.contains(key)));
        let value = limits.split(',').chain(unchanged).collect::<Vec<_>>().join(" ");
        Ok(QuotaChange { dir, name, value: Some(value) })
    }

    /// Resolves a path without following symbolic links. Each parent must belong to the caller or be searchable by
    /// everybody, so that the command reveals no names in private directories.
    fn reachable_dir(&self, path: &str, uid: u32) -> Result<Ino> {
        let mut dir = self.fs.attr(MOUNT_ROOT)?;
        for name in path.split_terminator('/') {
            if matches!(name, "" | "." | "..") {
                return Err(invalid());
            }
            let has_no_acl = || {
                self.fs.xattr(dir.ino, b"system.posix_acl_access").is_err_and(|e| e.kind() == Kind::NoAttr)
            };
            if !(is_privileged(uid) || dir.uid == uid || dir.mode & 0o011 == 0o011 && has_no_acl()) {
                return Err(Error::new(Kind::NotPermitted, "quota: a parent directory is private"));
            }
            dir = self.fs.lookup((dir.ino, name.as_bytes()))?;
            if dir.kind != FileKind::Dir {
                return Err(Error::new(Kind::NotDir, "quota"));
            }
        }
        Ok(dir.ino)
    }
}
