//! Reports administrative actions to the leader's audit log. Only the mount knows who made a request, so it sends
//! the record, after the action and before the reply.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::{fs, io};

use kos_types::admin::{AUDIT_FILE, COMMANDS_FILE, RECORD_BYTES_MAX};
use kos_types::check::CheckStatus;
use kos_types::{Error, Fabric, Ino, JobId, Kind, Result, abridged, quoted, xattr};

use super::replies::map_errno;
use super::{FuseResult, ReplyFn, RequestContext, RequestHandler, WriteArgs, settings_changes};
use crate::control::{ControlFile, SNAP, SettingsEdit, WriteControl};
use crate::fs::{InodeDomain, Name, is_privileged};

/// Records the actions of one caller.
struct Auditor {
    log: Arc<ControlFile>,
    uid: u32,
    /// The user who logged in. Unlike `uid`, it stays the same across `sudo` and `su`.
    login_uid: Option<u64>,
}

impl Auditor {
    /// Sends a record to the leader. If that fails, the record goes to the mount's own log.
    fn record(&self, action: &str, inode: Option<Ino>, result: &str) -> Result<()> {
        let Some(WriteControl::Commands(write)) = &self.log.write else {
            return Err(Error::new(Kind::Io, "the audit log is read-only"));
        };
        let [login_uid, inode] = [self.login_uid, inode.map(|ino| ino.0)]
            .map(|number| number.map_or_else(|| "null".to_owned(), |number| number.to_string()));
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let [machine, action, result] =
            [machine.as_str(), action, result].map(|text| quoted(&abridged(text, RECORD_BYTES_MAX)));
        let (id, uid) = (RandomState::new().hash_one(0_u8), self.uid);
        let json = format!(
            r#"{{"id":{id},"uid":{uid},"login_uid":{login_uid},"machine":{machine},"action":{action},"inode":{inode},"result":{result}}}"#
        );
        // A failover can interrupt the first attempt. The leader recognises a duplicate by its ID.
        let send = || write(json.as_bytes(), &|| Ok(()));
        send().or_else(|_| send()).inspect_err(|e| {
            kos_types::log!("kos-fuse: not in the audit log ({e}): {json}");
        })
    }

    fn record_outcome(&self, action: &str, inode: Option<Ino>, error: Option<&str>) {
        // `record` has logged any failure. The action is over, so its caller must get the action's own result.
        drop(self.record(action, inode, error.unwrap_or("ok")));
    }
}

/// An administrative action whose result is not known yet.
pub(super) struct PendingAction {
    auditor: Auditor,
    text: String,
    inode: Option<Ino>,
}

/// Returns a callback that records the action, if there is one, and then replies.
pub(super) fn audited<T: 'static>(action: Option<PendingAction>, reply: impl ReplyFn<T>) -> impl ReplyFn<T> {
    move |result: FuseResult<T>| {
        if let Some(PendingAction { auditor, text, inode }) = action {
            let error = result.as_ref().err().map(|&errno| io::Error::from_raw_os_error(errno).to_string());
            auditor.record_outcome(&text, inode, error.as_deref());
        }
        reply(result);
    }
}

impl<F: Fabric + 'static> RequestHandler<F> {
    fn auditor(&self, context: RequestContext) -> Option<Auditor> {
        let log = self.fs.control.file_at(AUDIT_FILE)?;
        let login = fs::read_to_string(format!("/proc/{}/loginuid", context.caller.pid)).unwrap_or_default();
        let login_uid = login.trim().parse::<u64>().ok().filter(|&uid| uid != u64::from(u32::MAX));
        Some(Auditor { log, uid: context.uid(), login_uid })
    }

    pub(super) fn action(&self, text: String, context: RequestContext) -> Option<PendingAction> {
        Some(PendingAction { auditor: self.auditor(context)?, text, inode: None })
    }

    pub(super) fn snapshot_action(
        &self,
        verb: &str,
        (dir, name): Name<'_>,
        context: RequestContext,
    ) -> Option<PendingAction> {
        if dir != SNAP {
            return None;
        }
        self.action(format!("{verb} snapshot {}", String::from_utf8_lossy(name)), context)
    }

    /// Describes a change of a privileged attribute. Attempts by ordinary users are left out, so that they cannot
    /// flood the log. For quotas, the kernel has already refused those attempts.
    pub(super) fn xattr_action(
        &self,
        (node, name): Name<'_>,
        value: Option<&[u8]>,
        context: RequestContext,
    ) -> Option<PendingAction> {
        let is_privileged_name = xattr::needs_root(name) || name == xattr::FLAGS;
        let is_recorded =
            if is_privileged_name { is_privileged(context.uid()) } else { xattr::is_quota(name) };
        let name = is_recorded.then(|| String::from_utf8_lossy(name))?;
        let text = value.map_or_else(
            || format!("remove {name}"),
            |value| format!("set {name} to {}", String::from_utf8_lossy(value)),
        );
        Some(PendingAction { auditor: self.auditor(context)?, text, inode: Some(node) })
    }

    /// Describes a command that root gives to another user's job.
    fn job_action(&self, id: JobId, command: &str, context: RequestContext) -> Option<PendingAction> {
        let uid = context.uid();
        if !is_privileged(uid) || self.fs.fabric.job(id).is_ok_and(|job| job.submitter.uid == uid) {
            return None;
        }
        self.action(format!("write jobs/{}/ctl: {command}", id.0), context)
    }

    /// Describes the unlinking of a job's virtual file, which cancels the job if it has not ended.
    pub(super) fn unlink_action(&self, name: Name<'_>, context: RequestContext) -> Option<PendingAction> {
        let (id, _) = self.fs.job_file(name).ok()??;
        if self.fs.fabric.job(id).is_ok_and(|job| job.state.is_ended()) {
            return None;
        }
        self.job_action(id, "kill", context)
    }

    /// Wraps a settings file, so that its applied and refused edits are recorded in the caller's name.
    pub(super) fn audited_settings(&self, node: Ino, context: RequestContext) -> Option<Arc<ControlFile>> {
        let file = self.fs.control.settings(node)?;
        let Some(auditor) = self.auditor(context) else { return Some(file) };
        let (path, live, source) = (file.path.clone(), file.live, Arc::clone(&file));
        let write = move |edit: SettingsEdit, bytes: &[u8]| {
            let Some(WriteControl::Settings(apply)) = &file.write else {
                return Err(Error::new(Kind::NotPermitted, "not a settings file"));
            };
            let old = if edit.appends || edit.only_checks { Vec::new() } else { (file.read)() };
            let result = apply(edit, bytes);
            if !edit.only_checks || result.is_err() {
                let verb = if edit.appends { "append to" } else { "write" };
                let [old, new] = [&old[..], bytes].map(String::from_utf8_lossy);
                let parts = if result.is_ok() {
                    settings_changes::describe(&old, &new)
                } else {
                    vec![new.trim().into()]
                };
                for part in parts {
                    let text = format!("{verb} {}: {part}", file.path);
                    auditor.record_outcome(&text, None, result.as_ref().err().map(Error::step));
                }
            }
            result
        };
        let write = Some(WriteControl::Settings(Box::new(write)));
        Some(Arc::new(ControlFile {
            path,
            read: Box::new(move || (source.read)()),
            live,
            write,
            query: None,
            personal: None,
        }))
    }

    /// Handles a write to a virtual file that accepts commands.
    pub(super) fn write_command(
        &self,
        node: Ino,
        write: WriteArgs<'_>,
        context: RequestContext,
        reply: impl ReplyFn<u32>,
    ) {
        let text = String::from_utf8_lossy(write.data.trim_ascii());
        let action = match (InodeDomain::of(node), self.fs.control.file(node)) {
            // Frequent syncs would push the other actions out of the log.
            _ if text.is_empty() || text == "sync" => None,
            (InodeDomain::Job(id, _), _) => self.job_action(id, &text, context),
            (_, Ok(file)) if file.path == COMMANDS_FILE => {
                return self.run_operator_command(write.data, context, reply);
            }
            // The writer supplies only the action and its result, and so cannot name another user.
            (_, Ok(file)) if file.path == AUDIT_FILE => {
                let _timeout = self.start_timeout(context);
                let Some(auditor) = self.auditor(context) else { return reply(Err(libc::EIO)) };
                let (action, result) = text.split_once('\t').unwrap_or_else(|| (text.as_ref(), "ok"));
                return reply(
                    map_errno(auditor.record(action, None, result)).map(|()| write.data.len() as u32),
                );
            }
            (_, Ok(file)) if file.path != CheckStatus::FILE => {
                self.action(format!("write {}: {text}", file.path), context)
            }
            _ => None,
        };
        // A command has no position. An append would ask for a lease, which a control file cannot have.
        let write = WriteArgs { flags: write.flags & !libc::O_APPEND, ..write };
        self.write_or_append(node, write, context, audited(action, reply));
    }
}
