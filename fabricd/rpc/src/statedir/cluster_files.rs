//! The cluster files: the member list, certificates and other files that a leader needs in addition to the
//! metadata store. This module packs them into one blob for replication, and names the marker files of a data
//! directory.

use std::fs;
use std::io;
use std::panic::resume_unwind;
use std::path::{Component, Path};
use std::thread;

use kos_types::atomic_file::write;
pub use kos_types::state_files::CLUSTER_FILES;
use kos_types::{Error, Kind, Result, ignore_not_found};

use crate::protocol::message::{decode, encode};
use crate::statedir::members::{FILE, MemberEntry, MemberList};
use crate::statedir::tls_files::{CERTIFICATE, DIR, GUESTS, KEY, ROOT, TOKENS};

/// The marker file that identifies a kosfs data directory.
pub const MARKER: &str = "kosfs-state";
/// A marker file in the data directory of a former leader. It records that another machine has taken over as
/// leader.
pub const REPLACED: &str = "over";

/// The name prefix of the directories in which a former leader keeps its old state for `kos rescue`. These
/// directories were created by failovers in clusters that did not use Raft yet.
pub const SUPERSEDED_PREFIX: &str = "before-node-";

/// The file that lists the drained nodes, one per line. Drained nodes get no data and no jobs.
pub const DRAINED: &str = "drained";

/// The file that tells the next leader which mounts ran on this leader's machine. It contains the leader's
/// term, its node ID and the session IDs of those mounts.
///
/// A leader holds its role under a time-limited lease. The listed sessions expire together with that lease.
pub const COLOCATED_SESSIONS: &str = "beside";

/// The file with the settings under which this machine joined its cluster.
pub const JOINED: &str = "joined.toml";

/// The file that explains in one line why this machine runs no jobs. It is absent while jobs are enabled.
pub const NO_JOBS: &str = "no-jobs";

/// Returns the name of the file that is used to upgrade a job agent. The file holds the new agent's command
/// line, which the old agent executes once it is idle. The argument selects one of the machine's agents,
/// which are numbered from 1.
#[must_use]
pub fn next_agent_file(number: u32) -> String {
    if number == 1 { "next-agent".to_owned() } else { format!("next-agent-{number}") }
}

/// Marker files with which release 0.1.0 tracked its switch to Raft.
const RETIRED_MARKERS: [&str; 2] = ["finished", "alike"];
/// A marker file that exists while one mount is taking over from another. It is stored next to the metadata
/// store.
///
/// A standalone node runs its mount inside the daemon. When the node becomes a cluster member, a separate
/// mount process replaces that mount. The file exists until the new mount has taken over the buffered writes
/// and locks.
pub const MOUNT_HANDOFF_PENDING: &str = "takes-over";
/// A marker file that tells the node to start a new Raft cluster from the metadata store in the same
/// directory. The file is either empty or contains the initial cluster state.
pub const BOOTSTRAP: &str = "begins";

/// The subdirectory of a data directory that holds the node's metadata replica and cluster files.
pub const REPLICA_DIR: &str = "first";

/// The cluster files and directories that can change during a leader's term, and are therefore watched for
/// modifications.
pub const WATCHED_PATHS: [&str; 5] = [FILE, DRAINED, "tls", "tls/guests", "tls/tokens"];

/// The name of the entry that holds the leader's recent events in a blob of packed cluster files. [`unpack`]
/// skips this entry. Release 0.1.0 writes the entry to disk as a file, but never reads that file.
const EVENTS: &str = "inherited-events";

/// A list of files, each as (path relative to the data directory, contents).
type PackedFiles = Vec<(String, String)>;

/// Packs the cluster files of a data directory into one blob.
///
/// # Errors
/// If a file cannot be read.
pub fn pack(state: &Path) -> io::Result<Vec<u8>> {
    encode(&files(state)?).map_err(io::Error::other)
}

/// Like `pack`, but omits this machine's TLS key and certificate. The machines that receive the blob do not
/// need them, because each uses its own credentials when it becomes leader.
///
/// # Errors
/// If a file cannot be read.
pub fn pack_for_replicas(state: &Path) -> io::Result<Vec<u8>> {
    encode(&files_for_replicas(state)?).map_err(io::Error::other)
}

/// Like [`pack_for_replicas`], but also packs the most recent entries of the leader's event log.
///
/// # Errors
/// If a file cannot be read.
pub fn pack_with_events(state: &Path, events: String) -> io::Result<Vec<u8>> {
    let mut files = files_for_replicas(state)?;
    files.push((EVENTS.to_owned(), events));
    encode(&files).map_err(io::Error::other)
}

/// Extracts the events from a blob that [`pack_with_events`] produced. Returns an empty string if the blob
/// contains no events.
///
/// # Errors
/// `Invalid` if `bytes` is not a blob of packed files.
pub fn events(bytes: &[u8]) -> Result<String> {
    let files: PackedFiles = decode(bytes)?;
    Ok(files.into_iter().find(|(name, _)| name == EVENTS).map(|(_, text)| text).unwrap_or_default())
}

fn files_for_replicas(state: &Path) -> io::Result<PackedFiles> {
    let mut files = files(state)?;
    let own = [CERTIFICATE, KEY].map(|name| format!("{DIR}/{name}"));
    files.retain(|(name, _)| !own.contains(name));
    Ok(files)
}

fn files(state: &Path) -> io::Result<PackedFiles> {
    let mut files = PackedFiles::new();
    let mut add = |name: String| {
        let text = fs::read_to_string(state.join(&name))?;
        files.push((name, text));
        Ok::<_, io::Error>(())
    };
    add(FILE.to_owned())?;
    // `MARKER` is included so that `kos` recognizes the unpacked directory as a data directory.
    for name in [MARKER, DRAINED, COLOCATED_SESSIONS] {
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
            // Skip the temporary files of writes in progress.
            .filter(|name| !name.ends_with(".new"))
            .collect();
        names.sort_unstable();
        names.into_iter().try_for_each(|name| add(format!("{dir}/{name}")))?;
    }
    Ok(files)
}

/// Prepares a metadata replica to start a new Raft cluster. Copies the cluster files from the data directory
/// (`state`) to the replica's directory, and creates the bootstrap marker there.
///
/// # Errors
/// If a file cannot be read or written.
pub fn prepare_bootstrap(state: &Path, replica_dir: &Path) -> io::Result<()> {
    write(replica_dir, CLUSTER_FILES, pack_for_replicas(state)?)?;
    write(replica_dir, BOOTSTRAP, b"")
}

/// Turns a former leader's data directory into an ordinary member's data directory. Removes the member list
/// and the other cluster files, because they are now stored with the metadata replica. Keeps the machine's
/// own TLS credentials.
///
/// # Errors
/// If a file cannot be removed.
pub fn remove_leader_files(state: &Path) -> io::Result<()> {
    for name in [DRAINED].into_iter().chain(RETIRED_MARKERS) {
        ignore_not_found(fs::remove_file(state.join(name)))?;
    }
    for entry in fs::read_dir(state.join(DIR))? {
        let entry = entry?;
        let is_own = [ROOT, CERTIFICATE, KEY].iter().any(|name| entry.file_name() == *name);
        if !is_own && entry.file_type()?.is_file() {
            ignore_not_found(fs::remove_file(entry.path()))?;
        } else if !is_own {
            fs::remove_dir_all(entry.path())?;
        }
    }
    // Remove the member list last. After an interruption, the list's presence shows that this cleanup must
    // run again.
    ignore_not_found(fs::remove_file(state.join(FILE)))
}

/// Extracts the member list from packed cluster files.
///
/// # Errors
/// `Invalid`, `Io`.
pub fn member_list(bytes: &[u8]) -> Result<MemberList> {
    let files: PackedFiles = decode(bytes)?;
    let text = files.iter().find(|(name, _)| name == FILE).map_or("", |(_, text)| text);
    MemberList::parse(text).map_err(|e| Error::new(Kind::Invalid, format!("{FILE}: {e}")))
}

/// Returns the cluster's members, according to the last member list that a leader replicated to this node.
/// Empty if the node has not received a list.
#[must_use]
pub fn replicated_members(state: &Path) -> Vec<MemberEntry> {
    let cluster =
        fs::read(state.join(REPLICA_DIR).join(CLUSTER_FILES)).ok().and_then(|bytes| member_list(&bytes).ok());
    cluster.map_or_else(Vec::new, |cluster| cluster.members)
}

/// Writes packed cluster files into a data directory.
///
/// # Errors
/// If a file cannot be written, or if `bytes` was not produced by [`pack`].
pub fn unpack(bytes: &[u8], state: &Path) -> io::Result<()> {
    /// Files are written concurrently, because all programs wait while a new leader syncs them.
    const WRITERS_MAX: usize = 16;
    let mut files: PackedFiles = decode(bytes).map_err(io::Error::other)?;
    files.retain(|(name, _)| name != EVENTS);
    files.chunks(WRITERS_MAX).try_for_each(|batch| {
        thread::scope(|scope| {
            let writers: Vec<_> = batch
                .iter()
                .map(|(name, text)| scope.spawn(move || write_below(state, name, text)))
                .collect();
            writers
                .into_iter()
                .try_for_each(|writer| writer.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    })
}

pub(super) fn write_below(state: &Path, name: &str, contents: impl AsRef<[u8]>) -> io::Result<()> {
    let path = Path::new(name);
    let is_below = path.components().all(|part| matches!(part, Component::Normal(_)));
    match (path.parent(), path.file_name().and_then(|name| name.to_str())) {
        (Some(dir), Some(name)) if is_below => write(&state.join(dir), name, contents),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "a file name points outside the data directory")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::authority::CertificateAuthority;

    #[test]
    fn cluster_files_round_trip() {
        let dir = tempfile::tempdir().expect("a directory");
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        CertificateAuthority::open_or_create(&old).expect("an authority");
        MemberList::default().write(&old).expect("writes");
        write(&old.join(DIR).join(GUESTS), "one", "rights").expect("writes");
        write(&old, DRAINED, "node-4\n").expect("writes");
        let packed = pack(&old).expect("packs");
        unpack(&packed, &new).expect("unpacks");
        assert_eq!(pack(&new).expect("packs"), packed);
        let outside = encode(&vec![("../x".to_owned(), String::new())]).expect("encodes");
        assert!(unpack(&outside, &new).is_err());
    }
}
