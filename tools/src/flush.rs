//! Before a daemon is replaced or ended, all mounts of all machines write out what they have: the next daemon may be of a build
//! that does not let them in. Those that do not answer are named.
//!
//! It asks for what every daemon since the first release does: fsync of the mount's root, and its list of mounts.

use crate::cli::{Failure, Outcome, complain, say};
use crate::daemon::Run;
use crate::nodes;
use crate::state::State;
use crate::up::answers;
use kos_fuse::probe::{self, Answer};
use kos_rpc::Member;
use kos_types::NodeId;
use serde::Deserialize;
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

const PROGRESS: Duration = Duration::from_secs(5);
/// There is little left the second time.
const AGAIN_LIMIT: Duration = Duration::from_secs(10);
/// For a machine to answer at all.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);

/// A mount on another machine that did not answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Silent {
    dir: String,
    host: IpAddr,
    /// The node there, if it has one.
    node: Option<NodeId>,
}

impl fmt::Display for Silent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { dir, host, node } = self;
        match node {
            Some(node) => write!(f, "{dir} of {} ({host})", node.name()),
            None => write!(f, "{dir} of {host}"),
        }
    }
}

impl Silent {
    /// How `--without` names its machine.
    pub(crate) fn name(&self) -> String {
        self.node.map_or_else(|| self.host.to_string(), NodeId::name)
    }

    /// Whether that means its machine: `node-3`, `3` or its address.
    pub(crate) fn is_of(&self, name: &str) -> bool {
        let number = self.node.map(|node| node.0.to_string());
        name == self.name() || Some(name) == number.as_deref() || name.parse() == Ok(self.host)
    }
}

/// What the daemon says of a mount.
#[derive(Debug, Deserialize)]
struct Listed {
    dir: String,
    /// The address of its machine, where that is another one.
    host: Option<IpAddr>,
}

/// All that a daemon lists.
#[derive(Debug, Deserialize)]
struct Status {
    mounts: Vec<Listed>,
    /// Those that it gave up before.
    #[serde(default)]
    silent_mounts: Vec<Listed>,
}

/// What the daemon at a mount has.
fn listed(mount: &Path) -> Outcome<Status> {
    let path = mount.join("sys/status");
    let text = std::fs::read(&path).map_err(|error| Failure::at("read", &path, &error))?;
    serde_json::from_slice(&text).map_err(|error| Failure::new(format!("{}: {error}", path.display())))
}

/// Whether the machine of a node is there: a refusal comes from it, too.
fn is_reached(node: &Member) -> bool {
    let refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    call(node.addr).map_or_else(refused, |()| true)
}

/// See whether a node listens there.
pub(crate) fn call(addr: SocketAddr) -> io::Result<()> {
    TcpStream::connect_timeout(&addr, CONNECT_LIMIT).map(drop)
}

/// Those on other machines that are not among `there`, which answer.
fn silent(before: Vec<Listed>, there: &[Listed], node_at: impl Fn(IpAddr) -> Option<NodeId>) -> Vec<Silent> {
    let answers = |dir: &str, host: IpAddr| there.iter().any(|one| one.dir == dir && one.host == Some(host));
    let mut silent: Vec<Silent> = Vec::new();
    for Listed { dir, host, .. } in before {
        let Some(host) = host.filter(|&host| !answers(&dir, host)) else { continue };
        let one = Silent { node: node_at(host), dir, host };
        if !silent.contains(&one) {
            silent.push(one);
        }
    }
    silent
}

/// What came of it.
#[derive(Debug, Default)]
pub(crate) struct Flushed {
    /// Those that did not answer: the daemon gives such a one up after 10 s, and it loses what it had.
    pub(crate) silent: Vec<Silent>,
    /// The daemon's own, where there are others.
    mount: Option<PathBuf>,
}

impl Flushed {
    /// Say who did not answer, where it goes on without them.
    pub(crate) fn name_silent(&self) {
        for mount in &self.silent {
            complain(format_args!("no answer from {mount}: recent writes on that mount may be lost"));
        }
    }

    /// What was written meanwhile follows. The first release lets others write until its very end: this comes right before it.
    pub(crate) fn again(&self) -> io::Result<()> {
        // What is wrong was said the first time.
        self.mount.as_ref().map_or(Ok(()), |mount| probe::fsync(mount, AGAIN_LIMIT, |_waited| ()).map(drop))
    }
}

/// Have all mounts of a daemon write out what they have.
pub(crate) fn all_mounts(node: &State, run: &Run, limit: Duration) -> Outcome<Flushed> {
    let found = answers(node, run).map_err(|error| Failure::at("access", &run.mount, &error))?;
    // One that hangs is ended or replaced for that.
    let Some(mount) = found else { return Ok(Flushed::default()) };
    let Status { mounts: mut before, silent_mounts } = listed(&mount)?;
    before.extend(silent_mounts);
    if before.len() < 2 {
        // The daemon itself flushes its own at its end.
        return Ok(Flushed::default());
    }
    let mut told = Duration::ZERO;
    let flushed = probe::fsync(&mount, limit, |waited| {
        if waited >= told + PROGRESS {
            told = waited;
            say(format_args!("waiting for all mounts to flush their writes ({} s)", waited.as_secs()));
        }
    });
    match flushed.map_err(|error| Failure::at("flush", &mount, &error))? {
        Answer::Fuse | Answer::Other => {}
        Answer::Error(errno) => {
            complain(format_args!(
                "some writes could not be flushed: {errno}; see {}/sys/events",
                mount.display()
            ));
        }
        Answer::Silence => {
            let limit = limit.as_secs();
            return Err(Failure::new(format!("some mounts did not flush their writes within {limit} s")));
        }
    }
    let members = nodes::cluster(node)?.members;
    // Those of this machine have a state here.
    let node_at =
        |host: IpAddr| members.iter().find(|member| member.state.is_none() && member.addr.ip() == host);
    let mut there = listed(&mount)?.mounts;
    // One that had nothing to write is not missed yet.
    there.retain(|mount| mount.host.and_then(node_at).is_none_or(is_reached));
    let silent = silent(before, &there, |host| node_at(host).map(|member| NodeId(member.id)));
    Ok(Flushed { silent, mount: Some(mount) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(dir: &str, host: Option<&str>) -> Listed {
        Listed { dir: dir.into(), host: host.map(|host| host.parse().expect("an address")) }
    }

    #[test]
    fn who_is_not_listed_any_more_did_not_answer() {
        let before = || {
            let others = [("/kos", "10.0.0.2"), ("/mnt", "10.0.0.2"), ("/kos", "10.0.0.3")];
            let others = others.into_iter().map(|(dir, host)| mount(dir, Some(host)));
            std::iter::once(mount("/kos", None)).chain(others).collect::<Vec<_>>()
        };
        let after = [mount("/kos", None), mount("/mnt", Some("10.0.0.2"))];
        let node_at = |host: IpAddr| (host.to_string() == "10.0.0.3").then_some(NodeId(3));
        let found = silent(before(), &after, node_at);
        let said: Vec<_> = found.iter().map(ToString::to_string).collect();
        assert_eq!(said, ["/kos of 10.0.0.2", "/kos of node-3 (10.0.0.3)"]);
        assert!(["node-3", "3", "10.0.0.3"].iter().all(|name| found[1].is_of(name) && !found[0].is_of(name)));
        assert!(found[0].is_of("10.0.0.2") && !found[0].is_of("2") && !found[0].is_of(""));
        assert!(silent(before(), &before(), node_at).is_empty());
    }

    #[test]
    fn the_list_of_any_daemon_is_read() {
        let first = r#"{"health":"ok","mounts":[{"dir":"/kos","source":"s","pid":7,"state":"mounted"},
            {"dir":"/kos","source":"s","pid":null,"host":"10.0.0.2","state":"mounted"}]}"#;
        let status: Status = serde_json::from_str(first).expect("what the first release says");
        assert_eq!((status.mounts.len(), status.silent_mounts.len()), (2, 0));
        assert_eq!(status.mounts[1].host, "10.0.0.2".parse().ok());
    }
}
