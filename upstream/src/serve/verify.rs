//! Compares a completely fetched file with the hub's SHA-256, and makes it unreadable if they differ.

use super::directory::LinkedDir;
use crate::error::Result;
use crate::remote::hub_page::{checksum, compare_checksum};
use aws_lc_rs::digest::{Context, SHA256};
use kos_link::tree::open_entry;
use kos_types::Ino;
use kos_types::upstream::{FetcherCommand, RemoteObject};
use rustix::fs::fgetxattr;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;

const READ_BYTES: u64 = 1 << 20;
/// The number of bytes to hash before checking again that none of the file's downloaded data has been freed.
const RECHECK_BYTES: u64 = 64 * READ_BYTES;

pub(super) fn run(dir: &LinkedDir, ino: Ino, object: &RemoteObject) -> Result<()> {
    let Some(expected) = checksum(object) else { return Ok(()) };
    let Some(mut file) = open(dir, ino, &object.path)? else { return Ok(()) };
    let (mut hash, mut buffer) = (Context::new(&SHA256), vec![0; READ_BYTES as usize]);
    for off in (0..object.size).step_by(READ_BYTES as usize) {
        // Stop if some of the file's data has been freed, because reading on would download it again. The
        // file is verified the next time that it is fully downloaded.
        if off.is_multiple_of(RECHECK_BYTES) && !is_complete(&file, object.size)? {
            return Ok(());
        }
        let data = &mut buffer[..READ_BYTES.min(object.size - off) as usize];
        file.read_exact(data)?;
        hash.update(data);
    }
    drop(file);
    let result = compare_checksum(expected, hash.finish());
    if result.is_err() && open(dir, ino, &object.path)?.is_some() {
        dir.report(&FetcherCommand::Release(vec![object.path.clone()]));
        dir.report(&FetcherCommand::Import(vec![RemoteObject { version: String::new(), ..object.clone() }]));
    }
    result
}

/// Opens the file at `path` if it is still the inode `ino`. Returns `None` if a newer listing of the server
/// has removed or replaced it.
fn open(dir: &LinkedDir, ino: Ino, path: &str) -> Result<Option<File>> {
    let Some(file) = open_entry(&dir.top, path)? else { return Ok(None) };
    Ok((file.metadata()?.ino() == ino.0).then_some(file))
}

fn is_complete(file: &File, size: u64) -> Result<bool> {
    let mut value = [0; 64];
    let len = fgetxattr(file, "user.kos.here", &mut value)?;
    Ok(value[..len] == *format!("{size}/{size}").as_bytes())
}
