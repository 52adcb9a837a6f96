//! The leader's part of the audit log, and the administrative settings.

use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, UNIX_EPOCH};

use kos_core::{admin, keys, read};
use kos_types::admin::{AdminOp, NONE, RECORD_BYTES_MAX, RECORDS_MAX};
use kos_types::{Error, Ino, Kind, Op, Result, abridged, quoted, utc};

use super::MetadataServer;

const _: () = assert!(RECORDS_MAX * (RECORD_BYTES_MAX + 1) + (64 << 10) < kos_rpc::limits::MESSAGE_BYTES_MAX);

/// The facility `authpriv` and the severity `notice`.
const SYSLOG_PRIORITY: u8 = 85;
const SYSLOG_TIMEOUT: Duration = Duration::from_millis(200);

/// An action, as the mount that served it reports it.
#[derive(serde::Deserialize)]
struct ReportedAction {
    id: u64,
    uid: u32,
    login_uid: Option<u32>,
    machine: String,
    action: String,
    /// The inode whose path completes `action`.
    inode: Option<u64>,
    result: String,
}

impl ReportedAction {
    /// Formats the record as JSON, and shortens its texts until it fits.
    fn line(&self, secs: i64) -> String {
        let login_uid = serde_json::Value::from(self.login_uid);
        let mut bytes_max = RECORD_BYTES_MAX;
        loop {
            let [machine, action, result] =
                [&self.machine, &self.action, &self.result].map(|text| quoted(&abridged(text, bytes_max)));
            let line = format!(
                r#"{{"time":"{}Z","uid":{},"login_uid":{login_uid},"machine":{machine},"action":{action},"result":{result}}}"#,
                utc(secs),
                self.uid
            );
            if line.len() <= RECORD_BYTES_MAX {
                return line;
            }
            bytes_max = bytes_max * 3 / 4;
        }
    }
}

impl MetadataServer {
    pub(crate) fn audit_log(&self) -> Result<String> {
        admin::audit_log(&*self.state.db)
    }

    /// Stores a mount's report of an action, and sends it to syslog.
    pub(crate) fn record_action(&self, json: &str) -> Result<()> {
        let mut report: ReportedAction = serde_json::from_str(json)
            .map_err(|e| Error::new(Kind::Invalid, format!("audit record: {e}")))?;
        if let Some(ino) = report.inode {
            let path =
                read::path_below_mount(&*self.state.db, Ino(ino)).unwrap_or_else(|| format!("inode {ino}"));
            report.action = format!("{} on {path}", report.action);
        }
        let line = report.line(UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs().cast_signed()));
        let stored = self.state.propose(Op::Admin(AdminOp::Append { id: report.id, line: line.clone() }));
        // A resent record goes to syslog again, because the previous leader may have failed before sending it.
        if let Some(path) = admin::setting(&*self.state.db, keys::SYSLOG)?
            && let Err(e) = send_to_syslog(&path, &line)
        {
            self.events().add("audit", &format!("cannot send a record to {path}: {e}"));
        }
        match stored {
            Err(e) if e.kind() != Kind::Exists => Err(e),
            _ => Ok(()),
        }
    }

    /// Returns the contents of the control file for the setting that is stored under `key`.
    pub(crate) fn admin_setting(&self, key: &[u8]) -> Result<String> {
        Ok(format!("{}\n", admin::setting(&*self.state.db, key)?.as_deref().unwrap_or(NONE)))
    }

    pub(crate) fn set_operators(&self, group: &str) -> Result<()> {
        let gid = if group == NONE {
            None
        } else {
            let gid = kos_types::accounts::gid_of(group).map_err(|e| Error::io("look up the group", &e))?;
            let unknown = || {
                Error::new(
                    Kind::Invalid,
                    "expected none, a group ID, or a group that the leader's machine knows",
                )
            };
            Some(gid.filter(|&gid| gid != u32::MAX).ok_or_else(unknown)?)
        };
        self.state.propose(Op::Admin(AdminOp::SetOperators(gid)))?;
        // A power failure must not give the role back to the previous group.
        kos_types::Fabric::sync(self)
    }

    pub(crate) fn set_syslog(&self, path: &str) -> Result<()> {
        let is_path = path.starts_with('/')
            && !path.contains(char::is_control)
            && SocketAddr::from_pathname(path).is_ok();
        if !is_path && path != NONE {
            return Err(Error::new(Kind::Invalid, "expected none, or an absolute path of at most 107 bytes"));
        }
        self.state.propose(Op::Admin(AdminOp::SetSyslog(is_path.then(|| path.to_owned())))).map(drop)
    }
}

fn send_to_syslog(path: &str, line: &str) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SYSLOG_TIMEOUT))?;
    socket.send_to(format!("<{SYSLOG_PRIORITY}>kosfs-audit: {line}").as_bytes(), path).map(drop)
}
