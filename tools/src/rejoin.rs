//! `kos up` on a machine whose first node another one has replaced while it was away, and `kos join ADDRESS` there: it belongs
//! to the cluster again, as one that joined. What it had before stays, in a directory of its own.

use crate::cli::{Failure, Outcome, say};
use crate::down::give_memory_back;
use crate::join::Joined;
use crate::nodes;
use crate::state::{CLOSED_MOUNT_DIR, LOGS, LOST_FOUND, MADE_MOUNT_DIR, MARKER, State};
use kos_rpc::disks::LOCK;
use kos_rpc::join_again;
use kos_rpc::site::{self, JOINED};
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Said where the first node is not found.
pub(crate) const ELSEWHERE: &str = "; if the leader has a new address, run: kos join ADDRESS:PORT";
/// What the new node begins with, until all of it is in place.
const NEW: &str = "joins-again";
/// How directories begin that have what the machine had before it was this node.
const BEFORE: &str = "before-node-";
/// What it proves itself with.
const CERTIFICATES: &str = "tls";
/// What belongs to the directory, whoever has it.
const STAYS: [&str; 7] = [MARKER, LOST_FOUND, LOCK, LOGS, MADE_MOUNT_DIR, CLOSED_MOUNT_DIR, NEW];

/// Whether another machine has taken the place of the first node that was here.
pub(crate) fn is_replaced(state: &State) -> bool {
    state.path.join(site::REPLACED).exists()
}

/// Have this machine join the one that leads now.
pub(crate) fn run(state: &State, mount: &Path) -> Outcome<Joined> {
    at(state, mount, &[])
}

/// The same, at one of these addresses if any is known.
pub(crate) fn at(state: &State, mount: &Path, known: &[SocketAddr]) -> Outcome<Joined> {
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

/// Go on with one that was cut short.
pub(crate) fn resume(state: &State) -> Outcome<()> {
    if !state.path.join(NEW).join(JOINED).exists() {
        return Ok(());
    }
    let _lock = state.lock()?;
    finish(state)
}

/// Put everything in its place.
fn finish(state: &State) -> Outcome<()> {
    let new = state.path.join(NEW);
    let Some(joined) = Joined::read(&new)? else { return Ok(()) };
    for (_, other) in nodes::here(state)? {
        give_memory_back(&other)?;
    }
    give_memory_back(state)?;
    let old = state.path.join(format!("{BEFORE}{}", joined.number()));
    replace(&state.path, &new, &old).map_err(|error| Failure::at("set up a node in", &state.path, &error))
}

fn replace(state: &Path, new: &Path, old: &Path) -> io::Result<()> {
    // Until they are in place all that is there is the old node's.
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
    name.starts_with(BEFORE)
}

/// Directories with what this machine had before it joined again.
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
        // Some of it was moved.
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
        // Only the last step was missing.
        put(&new.join(JOINED), "again").expect("writes");
        replace(state, &new, &old).expect("moves");
        assert_eq!((read(&state.join("tls/key")), read(&state.join(JOINED))), ("new".into(), "again".into()));
        assert!(!new.exists() && state.join(MARKER).exists());
    }
}
