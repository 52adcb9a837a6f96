//! Connects the RPC server to the daemon: opens sessions for mounts, accepts agents, and serves the control
//! files.

use std::sync::Arc;

use kos_fuse::{ControlFile, SettingsEdit, WriteControl};
use kos_rpc::{AgentConnection, ControlInfo, MountPeer, RpcBackend, SessionClaim};
use kos_types::lease::ClientClock;
use kos_types::{Error, Fabric, Kind, Result, calls};

use super::control_files::DaemonView;
use super::membership::MembershipCommits;
use crate::{MountDescription, Session, agent_connection};

/// The directory of the nodes' control files.
const NODES: &str = "nodes/";

pub(crate) struct SocketHost {
    pub(super) view: Arc<DaemonView>,
    /// The control files that exist for as long as the server runs.
    control: Vec<ControlFile>,
    /// Commits membership changes. `None` on a standalone node.
    membership: Option<MembershipCommits>,
}

impl RpcBackend for SocketHost {
    type Session = Session;

    fn open_session(&self, peer: &MountPeer, claim: Option<SessionClaim>) -> Result<Arc<Self::Session>> {
        let (pid, addr, node) = (peer.pid, peer.addr, peer.node);
        let client = MountDescription { pid, addr, node, dir: peer.dir.clone(), source: peer.source.clone() };
        self.view.sessions.join(client, claim, (&peer.lent, &peer.locks), peer.rights.as_ref())
    }

    fn is_leader(&self) -> bool {
        self.view.node.has_lease()
    }

    fn can_fail_over(&self) -> bool {
        self.view.node.is_elected()
    }

    fn cluster_ids(&self) -> Vec<u64> {
        self.view.cluster_state().map(|state| state.cluster_ids()).unwrap_or_default()
    }

    fn was_leader_at(&self, clock: ClientClock) -> bool {
        self.view.node.was_leader_at(clock)
    }

    fn may_serve_read(&self, clock: Option<ClientClock>) -> bool {
        self.view.node.may_show(clock)
    }

    fn commit_membership(&self, has_new_key: bool) -> Result<()> {
        // `kos up` announces its node through this request. The health must not be `ok` by mistake when it returns.
        self.view.node.check_for_restarts();
        self.membership.as_ref().map_or(Ok(()), |commits| commits.commit(has_new_key))
    }

    fn control_files(&self) -> Vec<ControlInfo> {
        let info = |file: &ControlFile| ControlInfo {
            path: file.path.clone(),
            live: file.live,
            writable: file.write.is_some(),
        };
        self.control.iter().chain(&self.member_files(NODES)).map(info).collect()
    }

    fn control(&self, path: &str) -> Result<Vec<u8>> {
        if let Some((file, viewer)) = kos_types::Viewer::from_path(path)
            && let Some(personal) = &self.file(file, &[])?.personal
        {
            return Ok(personal(&viewer));
        }
        let query = || {
            let (dir, name) = path.rsplit_once('/')?;
            let is_in_dir =
                |file: &&ControlFile| file.path.rsplit_once('/').is_some_and(|(own, _)| own == dir);
            Some(self.control.iter().filter(is_in_dir).find_map(|file| file.query.as_ref())?(name))
        };
        self.file(path, &self.member_files(path)).map(|file| (file.read)()).or_else(|e| query().ok_or(e))
    }

    fn serve_agent(&self, connection: &AgentConnection) -> Result<()> {
        agent_connection::serve(&self.view.workers, connection, &|| self.view.node.lease_remaining())
    }

    fn write_control(&self, path: &str, bytes: &[u8]) -> Result<()> {
        if path == calls::RESTORE_HISTORY {
            return self.view.node.restore_history(&String::from_utf8_lossy(bytes));
        }
        if path == calls::REPORT {
            let calls = serde_json::from_slice(bytes)
                .map_err(|e| Error::new(Kind::Invalid, format!("calls: {e}")))?;
            self.view.node.count_calls(&calls);
            return Ok(());
        }
        let members = self.member_files(path);
        let refused = || Error::new(Kind::NotPermitted, "this control file is read-only");
        let (file, edit) =
            SettingsEdit::from_path(path).map_or((path, None), |(file, edit)| (file, Some(edit)));
        match (self.file(file, &members)?.write.as_ref().ok_or_else(refused)?, edit) {
            (WriteControl::Commands(run), None) => {
                run(bytes, &|| self.view.node.sync())?;
                let drains = String::from_utf8_lossy(bytes)
                    .lines()
                    .any(|line| matches!(line.trim(), "drain" | "undrain"));
                if drains { self.commit_membership(false) } else { Ok(()) }
            }
            (WriteControl::Commands(_), Some(_)) | (WriteControl::Settings(_), None) => Err(refused()),
            (WriteControl::Settings(write), Some(edit)) => write(edit, bytes),
        }
    }
}

impl SocketHost {
    pub(super) fn new(view: &Arc<DaemonView>, membership: Option<MembershipCommits>) -> Self {
        Self { view: Arc::clone(view), control: view.control_files(), membership }
    }

    /// Returns the control files of the cluster's current nodes. Returns none on a standalone node, or if the
    /// requested `path` is not under `nodes/`.
    fn member_files(&self, path: &str) -> Vec<ControlFile> {
        if self.view.leader_id.is_some() && path.starts_with(NODES) {
            self.view.member_files()
        } else {
            Vec::new()
        }
    }

    fn file<'a>(&'a self, path: &str, members: &'a [ControlFile]) -> Result<&'a ControlFile> {
        let found = self.control.iter().chain(members).find(|file| file.path == path);
        found.ok_or_else(|| Error::new(Kind::NotFound, "control file"))
    }
}
