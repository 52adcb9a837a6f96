//! Lets `kos join` replace a standalone node that holds nothing. Such a node exists if the service was enabled before
//! the machine joined.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use kos_types::atomic_file;

use crate::cli::{DataDirArgs, Failure, Outcome, shell_quote};
use crate::node::data_dir::DataDir;
use crate::node::{down, encryption, nodes};
use crate::process::launch::run_offline;

/// Fails if the node has a file, a job, a snapshot or another node.
pub(super) fn check(node: &DataDir) -> Outcome<()> {
    let is_alone = nodes::cluster(node)?.members.is_empty();
    let checked = if is_alone {
        run_offline(node, &["--migrate", "--check-unused"])
    } else {
        Err(Failure::new("it has other nodes"))
    };
    checked.map_err(|why| {
        Failure::new(format!(
            "{} already contains a node, and {}; choose another directory with --state, or delete the node with `kos down --wipe`",
            node.path.display(),
            why.message
        ))
    })
}

/// Fails if the node's disks no longer match `dirs`. Only the node remembers a drained disk or a moved first data
/// directory, so a new node would use the stale paths.
pub(super) fn check_disks(node: &DataDir, dirs: &[DataDir]) -> Outcome<()> {
    let disks = node.disks()?;
    let is_drained = |dir: &DataDir| {
        disks.as_ref().and_then(|disks| disks.find(&dir.path)).is_some_and(|disk| !disk.is_active())
    };
    let moved = dirs.first().filter(|first| first.path != node.path);
    let Some(stale) = dirs.iter().find(|dir| is_drained(dir)).or(moved) else { return Ok(()) };
    Err(Failure::new(format!(
        "this machine has a standalone node that has drained {} or moved its first data directory; delete the node with \
         `kos down --wipe --state {}`, and list only the disks to use before you join",
        stale.path.display(),
        shell_quote(node.path.as_os_str())
    )))
}

/// Gets credentials through `request`, and only then wipes the node and stores them in its directory.
pub(super) fn replace<T>(
    node: &DataDir,
    place: &DataDirArgs,
    request: impl FnOnce(&Path) -> Outcome<T>,
) -> Outcome<T> {
    let staging = Path::new("/run").join(format!("kosfs-join.{}", std::process::id()));
    DirBuilder::new()
        .mode(0o700)
        .create(&staging)
        .map_err(|error| Failure::io("create", &staging, &error))?;
    let replaced = request(&staging).and_then(|admitted| {
        // A program may have stored a file since the first check.
        down::stop_and_wipe_if(place, || check(node))?;
        encryption::prepare(&node.path)?;
        node.clone().create()?;
        copy_credentials(&staging, &node.path)
            .map_err(|error| Failure::io("write to", &node.path, &error))?;
        Ok(admitted)
    });
    fs::remove_dir_all(&staging).map_err(|error| Failure::io("remove", &staging, &error))?;
    replaced
}

fn copy_credentials(from: &Path, to: &Path) -> io::Result<()> {
    for file in fs::read_dir(from.join("tls"))? {
        let file = file?;
        atomic_file::write(&to.join("tls"), &file.file_name().to_string_lossy(), fs::read(file.path())?)?;
    }
    Ok(())
}
