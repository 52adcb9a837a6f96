//! Connects the RPC server to the daemon: opens sessions for mounts, accepts agents, and serves the control
//! files.

use std::sync::Arc;

use fabricd::{MetadataServer, MountDescription, Session, Sessions, Workers, agent_connection};
use kos_fuse::{ControlFile, SettingsEdit, WriteControl};
use kos_rpc::{AgentConnection, ControlInfo, MountPeer, RpcBackend, SessionClaim};
use kos_types::lease::ClientClock;
use kos_types::{Error, Fabric, Kind, Result, calls};

pub(crate) struct SocketHost {
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) node: Arc<MetadataServer>,
    pub(crate) workers: Arc<Workers>,
    pub(crate) control: Vec<ControlFile>,
}

impl RpcBackend for SocketHost {
    type Session = Session;

    fn open_session(&self, peer: &MountPeer, claim: Option<SessionClaim>) -> Result<Arc<Self::Session>> {
        let (pid, addr, node) = (peer.pid, peer.addr, peer.node);
        let client = MountDescription { pid, addr, node, dir: peer.dir.clone(), source: peer.source.clone() };
        self.sessions.join(client, claim, (&peer.lent, &peer.locks), peer.rights.as_ref())
    }

    fn is_leader(&self) -> bool {
        self.node.has_lease()
    }

    fn can_fail_over(&self) -> bool {
        self.node.is_elected()
    }

    fn was_leader_at(&self, clock: ClientClock) -> bool {
        self.node.was_leader_at(clock)
    }

    fn may_serve_read(&self, clock: Option<ClientClock>) -> bool {
        self.node.may_show(clock)
    }

    fn control_files(&self) -> Vec<ControlInfo> {
        let info = |file: &ControlFile| ControlInfo {
            path: file.path.clone(),
            live: file.live,
            writable: file.write.is_some(),
        };
        self.control.iter().map(info).collect()
    }

    fn control(&self, path: &str) -> Result<Vec<u8>> {
        let query = || {
            let (dir, name) = path.rsplit_once('/')?;
            let is_in_dir =
                |file: &&ControlFile| file.path.rsplit_once('/').is_some_and(|(own, _)| own == dir);
            Some(self.control.iter().filter(is_in_dir).find_map(|file| file.query.as_ref())?(name))
        };
        self.file(path).map(|file| (file.read)()).or_else(|e| query().ok_or(e))
    }

    fn serve_agent(&self, connection: &AgentConnection) -> Result<()> {
        agent_connection::serve(&self.workers, connection, &|| self.node.lease_remaining())
    }

    fn write_control(&self, path: &str, bytes: &[u8]) -> Result<()> {
        if path == calls::RESTORE_HISTORY {
            return self.node.restore_history(&String::from_utf8_lossy(bytes));
        }
        if path == calls::REPORT {
            let calls = serde_json::from_slice(bytes)
                .map_err(|e| Error::new(Kind::Invalid, format!("calls: {e}")))?;
            self.node.count_calls(&calls);
            return Ok(());
        }
        let refused = || Error::new(Kind::NotPermitted, "this control file is read-only");
        let (file, edit) =
            SettingsEdit::from_path(path).map_or((path, None), |(file, edit)| (file, Some(edit)));
        match (self.file(file)?.write.as_ref().ok_or_else(refused)?, edit) {
            (WriteControl::Commands(run), None) => run(bytes, &|| self.node.sync()),
            (WriteControl::Commands(_), Some(_)) => Err(refused()),
            (WriteControl::Settings(write), Some(edit)) => write(edit, bytes),
            // Mounts of release 0.1.0 do not say whether a write appends or replaces, so the edit mode is
            // `None`. Each of their writes replaces the whole file.
            //
            // These mounts also send an empty write when the file is opened with `O_TRUNC`. Ignore an empty
            // write to the scheduler's settings, because it would erase them.
            (WriteControl::Settings(_), None) if bytes.is_empty() && file.starts_with("sched/") => Ok(()),
            (WriteControl::Settings(write), None) => {
                write(SettingsEdit { appends: false, only_checks: false }, bytes)
            }
        }
    }
}

impl SocketHost {
    fn file(&self, path: &str) -> Result<&ControlFile> {
        let found = self.control.iter().find(|file| file.path == path);
        found.ok_or_else(|| Error::new(Kind::NotFound, "control file"))
    }
}
