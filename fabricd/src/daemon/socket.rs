//! Connects the RPC server to the daemon: opens sessions for mounts, accepts agents, and serves the control
//! files.

use std::sync::Arc;

use fabricd::{Node, Session, Sessions, Who, Workers, agent_connection};
use kos_fuse::{ControlFile, Edit, WriteControl};
use kos_rpc::{Claim, ControlInfo, Host, Line, Peer};
use kos_types::lease::ClientClock;
use kos_types::{Error, Fabric, Kind, Result, calls};

pub(crate) struct SocketHost {
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) node: Arc<Node>,
    pub(crate) workers: Arc<Workers>,
    pub(crate) control: Vec<ControlFile>,
}

impl Host for SocketHost {
    type Session = Session;

    fn join(&self, peer: &Peer, claim: Option<Claim>) -> Result<Arc<Self::Session>> {
        let (pid, addr, node) = (peer.pid, peer.addr, peer.node);
        let who = Who { pid, addr, node, dir: peer.dir.clone(), source: peer.source.clone() };
        self.sessions.join(who, claim, (&peer.lent, &peer.locks), peer.rights.as_ref())
    }

    fn leads(&self) -> bool {
        self.node.leads()
    }

    fn is_elected(&self) -> bool {
        self.node.is_elected()
    }

    fn led_at(&self, clock: ClientClock) -> bool {
        self.node.led_at(clock)
    }

    fn may_show(&self, clock: Option<ClientClock>) -> bool {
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
        let asked = || {
            let (dir, name) = path.rsplit_once('/')?;
            let is_beside =
                |file: &&ControlFile| file.path.rsplit_once('/').is_some_and(|(own, _)| own == dir);
            Some(self.control.iter().filter(is_beside).find_map(|file| file.ask.as_ref())?(name))
        };
        self.file(path).map(|file| (file.read)()).or_else(|e| asked().ok_or(e))
    }

    fn work(&self, line: &Line) -> Result<()> {
        agent_connection::serve(&self.workers, line, &|| self.node.leads_for())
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
        let (file, edit) = Edit::of_path(path).map_or((path, None), |(file, edit)| (file, Some(edit)));
        match (self.file(file)?.write.as_ref().ok_or_else(refused)?, edit) {
            (WriteControl::Commands(run), None) => run(bytes, &|| self.node.sync()),
            (WriteControl::Commands(_), Some(_)) => Err(refused()),
            (WriteControl::Settings(write), Some(edit)) => write(edit, bytes),
            // A mount of 0.1.0 sends each write as a whole text, and an empty one for O_TRUNC.
            (WriteControl::Settings(_), None) if bytes.is_empty() && file.starts_with("sched/") => Ok(()),
            (WriteControl::Settings(write), None) => {
                write(Edit { appends: false, only_checks: false }, bytes)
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
