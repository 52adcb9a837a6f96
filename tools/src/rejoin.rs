//! Lets a former leader, which was replaced while it was down, rejoin the cluster as a regular member through
//! `kos up` or `kos join ADDRESS`. Its old data is preserved in a subdirectory.

use crate::cli::{Failure, Outcome, say};
use crate::down::give_memory_back;
use crate::join::Joined;
use crate::nodes;
use crate::state::{CLOSED_MOUNT_DIR, LOGS, LOST_FOUND, MADE_MOUNT_DIR, MARKER, State};
use kos_rpc::disks::LOCK;
use kos_rpc::join_again;
use kos_rpc::site::{self, JOINED, SUPERSEDED_PREFIX};
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The advice that is appended to an error when the leader cannot be found.
pub(crate) const ELSEWHERE: &str = "; if the leader has a new address, run: kos join ADDRESS:PORT";
/// The staging directory for the new node's certificates and membership file.
const NEW: &str = "joins-again";
/// The directory that holds the node's TLS key and certificates.
const CERTIFICATES: &str = "tls";
/// Entries of the data directory that stay in place when the old node's data is moved away.
const STAYS: [&str; 7] = [MARKER, LOST_FOUND, LOCK, LOGS, MADE_MOUNT_DIR, CLOSED_MOUNT_DIR, NEW];

/// Returns whether another machine has replaced this one as leader.
pub(crate) fn is_replaced(state: &State) -> bool {
    state.path.join(site::REPLACED).exists()
}

/// Rejoins the cluster through its current leader.
pub(crate) fn run(state: &State, mount: &Path) -> Outcome<Joined> {
    at(state, mount, &[])
}

/// Rejoins the cluster, looking for the leader at the `known` addresses if any are given.
pub(crate) fn at(state: &State, mount: &Path, known: &[SocketAddr]) -> Outcome<Joined> {
    if state.members()?.len() > 1 {
        return Err(Failure::new(format!(
            "another machine is now the leader. The node in {} has several data directories, but a machine \
             joins with only one; delete the node's data with `kos down --wipe`, then join with a token",
            state.path.display()
        )));
    }
    let new = state.path.join(NEW);
    let clean = match fs::remove_dir_all(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    };
    clean.map_err(|error| Failure::at("clean up", &new, &error))?;
    let (first, node, seen_as) = join_again(&state.path, &new, known).map_err(|error| {
        let advice = if known.is_empty() { ELSEWHERE } else { "" };
        Failure::new(format!(
            "another machine is now the leader, and this machine cannot join it: {error}{advice}"
        ))
    })?;
    let joined = Joined::again(first, mount.to_owned(), node, seen_as)?;
    State::at(&new)
        .and_then(|new| joined.write(&new))
        .map_err(|error| Failure::at("write to", &new, &error))?;
    finish(state)?;
    say(format_args!("{first} is now the leader; this machine joins it as node {}", node.0));
    Ok(joined)
}

/// Completes an interrupted rejoin, if there is one.
pub(crate) fn resume(state: &State) -> Outcome<()> {
    if !state.path.join(NEW).join(JOINED).exists() {
        return Ok(());
    }
    let _lock = state.lock()?;
    finish(state)
}

/// Moves the old node's data away and installs the staged files of the new node.
fn finish(state: &State) -> Outcome<()> {
    let new = state.path.join(NEW);
    let Some(joined) = Joined::read(&new)? else { return Ok(()) };
    for (_, other) in nodes::here(state)? {
        give_memory_back(&other)?;
    }
    give_memory_back(state)?;
    let old = state.path.join(format!("{SUPERSEDED_PREFIX}{}", joined.number()));
    replace(&state.path, &new, &old).map_err(|error| Failure::at("set up a node in", &state.path, &error))
}

fn replace(state: &Path, new: &Path, old: &Path) -> io::Result<()> {
    // While the new certificates are still staged, everything in the data directory belongs to the old node.
    let certificates = new.join(CERTIFICATES);
    if certificates.exists() {
        fs::create_dir_all(old)?;
        for name in names(state)?.iter().filter(|name| !STAYS.contains(&name.as_str()) && !is_old(name)) {
            fs::rename(state.join(name), old.join(name))?;
        }
        fs::rename(certificates, state.join(CERTIFICATES))?;
    }
    fs::rename(new.join(JOINED), state.join(JOINED))?;
    fs::remove_dir(new)?;
    File::open(state)?.sync_all()
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn is_old(name: &str) -> bool {
    name.starts_with(SUPERSEDED_PREFIX)
}

/// Returns the directories that hold this machine's data from before it rejoined.
pub(crate) fn old(state: &State) -> Outcome<Vec<PathBuf>> {
    let names = names(&state.path).map_err(|error| Failure::at("read", &state.path, &error))?;
    Ok(names.iter().filter(|name| is_old(name)).map(|name| state.path.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_cut_short_is_gone_on_with() {
        let dir = tempfile::tempdir().expect("a directory");
        let (state, new, old) = (dir.path(), dir.path().join(NEW), dir.path().join("before-node-5"));
        let put = |path: &Path, text: &str| {
            fs::create_dir_all(path.parent().expect("a directory")).and_then(|()| fs::write(path, text))
        };
        for (name, text) in
            [("tls/key", "old"), ("meta/1", "tables"), (MARKER, "it"), ("log/fabricd.log", "words")]
        {
            put(&state.join(name), text).expect("writes");
        }
        put(&new.join("tls/key"), "new").and_then(|()| put(&new.join(JOINED), "joined")).expect("writes");
        // Simulate an interruption after part of the old data was moved.
        put(&old.join("segments/1"), "bytes").expect("writes");
        replace(state, &new, &old).expect("moves");
        let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
        assert_eq!(
            (read(&state.join("tls/key")), read(&state.join(JOINED))),
            ("new".into(), "joined".into())
        );
        assert_eq!((read(&old.join("tls/key")), read(&old.join("meta/1"))), ("old".into(), "tables".into()));
        assert_eq!(
            (read(&old.join("segments/1")), read(&state.join("log/fabricd.log"))),
            ("bytes".into(), "words".into())
        );
        // Simulate an interruption just before the last step.
        put(&new.join(JOINED), "again").expect("writes");
        replace(state, &new, &old).expect("moves");
        assert_eq!((read(&state.join("tls/key")), read(&state.join(JOINED))), ("new".into(), "again".into()));
        assert!(!new.exists() && state.join(MARKER).exists());
    }
}
