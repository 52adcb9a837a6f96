//! What a first node has beside its tables, in one piece: who belongs to its cluster, and by what they prove it.

use std::fs;
use std::io;
use std::path::{Component, Path};

pub use kos_types::state_files::SITE;
use kos_types::whole_file::write;
use kos_types::{Error, Kind, Result, gone};

use crate::members::{Cluster, FILE, Member};
use crate::message::{decode, encode};
use crate::rights::GUESTS;
use crate::tls::{CERTIFICATE, DIR, KEY, ROOT};
use crate::token::TOKENS;

/// Says that a directory is a state.
pub const MARKER: &str = "kosfs-state";
/// Says that the first node which ran in this state is none any more: another machine has taken its place.
pub const REPLACED: &str = "over";

/// Names of those that are to have no data and no jobs, a line each.
pub const DRAINED: &str = "drained";

/// Which sessions of mounts are on the leader's machine, and end with its lease: its term, its number, and theirs.
pub const BESIDE: &str = "beside";

/// Says how the machine with this state belongs to the cluster of another one.
pub const JOINED: &str = "joined.toml";

/// Says there, in a line, why it runs no jobs; absent while it does.
pub const NO_JOBS: &str = "no-jobs";

/// Names the program that its agent takes as soon as it runs nothing.
pub const NEXT_AGENT: &str = "next-agent";

/// Says of a first machine that nobody goes back to a program from before the cluster's record.
pub const FINISHED: &str = "finished";
/// Its daemon has left it to go on as one of several machines that are alike.
pub const ALIKE: &str = "alike";
/// Says beside the metadata that this machine's mount has not yet taken over what that daemon's had buffered and locked.
pub const TAKES_OVER: &str = "takes-over";
/// Says there that the cluster begins with these tables; with this record, if there is one.
pub const BEGINS: &str = "begins";

/// Where a node has a copy of what the first one has, in its state directory.
pub const COPY: &str = "first";

/// Files and directories of which some may change while it leads.
pub const CHANGES: [&str; 5] = [FILE, DRAINED, "tls", "tls/guests", "tls/tokens"];

/// The entry with the leader's newest events. It is no file; 0.1.0 unpacks it as one, and never reads it.
const EVENTS: &str = "inherited-events";

/// Files by their names in the state directory.
type Files = Vec<(String, String)>;

/// Those of a state directory.
///
/// # Errors
/// When one cannot be read.
pub fn pack(state: &Path) -> io::Result<Vec<u8>> {
    encode(&files(state)?).map_err(io::Error::other)
}

/// The same for machines that lead as themselves: without what this one proves itself with.
///
/// # Errors
/// When one cannot be read.
pub fn pack_for_others(state: &Path) -> io::Result<Vec<u8>> {
    encode(&files_for_others(state)?).map_err(io::Error::other)
}

/// Like [`pack_for_others`], with the leader's newest events.
///
/// # Errors
/// When a file cannot be read.
pub fn pack_with_events(state: &Path, events: String) -> io::Result<Vec<u8>> {
    let mut files = files_for_others(state)?;
    files.push((EVENTS.to_owned(), events));
    encode(&files).map_err(io::Error::other)
}

/// The events that [`pack_with_events`] packed; empty if the bytes have none.
///
/// # Errors
/// `Invalid` when the bytes are not packed files.
pub fn events(bytes: &[u8]) -> Result<String> {
    let files: Files = decode(bytes)?;
    Ok(files.into_iter().find(|(name, _)| name == EVENTS).map(|(_, text)| text).unwrap_or_default())
}

fn files_for_others(state: &Path) -> io::Result<Files> {
    let mut files = files(state)?;
    let own = [CERTIFICATE, KEY].map(|name| format!("{DIR}/{name}"));
    files.retain(|(name, _)| !own.contains(name));
    Ok(files)
}

fn files(state: &Path) -> io::Result<Files> {
    let mut files = Files::new();
    let mut add = |name: String| {
        let text = fs::read_to_string(state.join(&name))?;
        files.push((name, text));
        Ok::<_, io::Error>(())
    };
    add(FILE.to_owned())?;
    // By the first `kos` knows it.
    for name in [MARKER, DRAINED, BESIDE] {
        if state.join(name).exists() {
            add(name.to_owned())?;
        }
    }
    for dir in [DIR.to_owned(), format!("{DIR}/{GUESTS}"), format!("{DIR}/{TOKENS}")] {
        let entries = match fs::read_dir(state.join(&dir)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let mut names: Vec<_> = entries
            .iter()
            .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()))
            .filter_map(|entry| entry.file_name().into_string().ok())
            // One that is just being written.
            .filter(|name| !name.ends_with(".new"))
            .collect();
        names.sort_unstable();
        names.into_iter().try_for_each(|name| add(format!("{dir}/{name}")))?;
    }
    Ok(files)
}

/// Have a cluster that keeps a record begin in `copy`, with what the first node had in `state`.
///
/// # Errors
/// When a file cannot be read or written.
pub fn begin(state: &Path, copy: &Path) -> io::Result<()> {
    write(copy, SITE, pack_for_others(state)?)?;
    write(copy, BEGINS, b"")
}

/// Have a state directory be one of a machine that joined: what [`pack`] took is with the copy of the metadata, but for what the
/// machine proves itself with.
///
/// # Errors
/// When one cannot be removed.
pub fn leave(state: &Path) -> io::Result<()> {
    for name in [FILE, DRAINED, FINISHED, ALIKE] {
        gone(fs::remove_file(state.join(name)))?;
    }
    for entry in fs::read_dir(state.join(DIR))? {
        let entry = entry?;
        let is_own = [ROOT, CERTIFICATE, KEY].iter().any(|name| entry.file_name() == *name);
        if !is_own && entry.file_type()?.is_file() {
            gone(fs::remove_file(entry.path()))?;
        } else if !is_own {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// The cluster that they tell of.
///
/// # Errors
/// `Invalid`, `Io`.
pub fn cluster(bytes: &[u8]) -> Result<Cluster> {
    let files: Files = decode(bytes)?;
    let text = files.iter().find(|(name, _)| name == FILE).map_or("", |(_, text)| text);
    Cluster::parse(text).map_err(|e| Error::new(Kind::Invalid, format!("{FILE}: {e}")))
}

/// The nodes that the first one had when it told this one of them, if it did.
pub(crate) fn told(state: &Path) -> Vec<Member> {
    let cluster = fs::read(state.join(COPY).join(SITE)).ok().and_then(|bytes| cluster(&bytes).ok());
    cluster.map_or_else(Vec::new, |cluster| cluster.members)
}

/// Write them to another state directory.
///
/// # Errors
/// When one cannot be written, or the bytes are none of [`pack`].
pub fn unpack(bytes: &[u8], state: &Path) -> io::Result<()> {
    let files: Files = decode(bytes).map_err(io::Error::other)?;
    for (name, text) in files.into_iter().filter(|(name, _)| name != EVENTS) {
        let path = Path::new(&name);
        let is_below = path.components().all(|part| matches!(part, Component::Normal(_)));
        let (Some(dir), Some(name), true) =
            (path.parent(), path.file_name().and_then(|name| name.to_str()), is_below)
        else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "a file name points outside the data directory",
            ));
        };
        write(&state.join(dir), name, text)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::Authority;

    #[test]
    fn what_one_state_has_another_one_gets() {
        let dir = tempfile::tempdir().expect("a directory");
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        Authority::of(&old).expect("an authority");
        Cluster::default().write(&old).expect("writes");
        write(&old.join(DIR).join(GUESTS), "one", "rights").expect("writes");
        write(&old, DRAINED, "node-4\n").expect("writes");
        let site = pack(&old).expect("packs");
        unpack(&site, &new).expect("unpacks");
        assert_eq!(pack(&new).expect("packs"), site);
        let outside = encode(&vec![("../x".to_owned(), String::new())]).expect("encodes");
        assert!(unpack(&outside, &new).is_err());
    }
}
