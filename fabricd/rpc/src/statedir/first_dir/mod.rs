//! Lets any data directory become a node's *first data directory*, which holds the node's identity, disk list, log
//! and socket.
//!
//! The first data directory is the first entry of the disk list with the highest version. A *move* copies the node's
//! files to another data directory, and takes effect when that directory gets a new list.
//!
//! - `identity`: the copy of the node's identity that every other data directory holds.
//! - `redirects`: lets commands and running programs keep using the path of a former first directory.
//! - `survey`: finds the newest disk list.
//! - `moves`: carries out a move.

pub mod identity;
mod moves;
mod redirects;
mod survey;

use std::io;
use std::path::{Path, PathBuf};

use kos_types::disk_probe;

pub use self::moves::move_to;
pub use self::redirects::{Redirect, current, current_file, forget_redirects, former_dirs, redirect};
use self::survey::Survey;
use crate::statedir::cluster_files::MARKER;
use crate::statedir::disks::LIST;

/// Returns the first data directory with which a stopped node must start. `given` lists the directories on the
/// command line. If the first data directory is lost, another one takes its place.
///
/// # Errors
/// If the node has continued in a directory that is missing now, or if the move fails.
pub fn settle(given: &[PathBuf]) -> io::Result<PathBuf> {
    let named = given.first().cloned().unwrap_or_default();
    let Some(mut survey) = Survey::take(given)? else { return Ok(named) };
    moves::replace_lost(&mut survey)?;
    moves::complete(&survey);
    let first = survey.list.first();
    Ok(if first == canonical(&named) { named } else { first.to_owned() })
}

/// Lets another data directory take the place of `first` while the node runs. Returns that directory, in which the
/// daemon must then restart. Returns `None` if `first` works, or if no other directory can replace it.
///
/// # Errors
/// If the move fails.
pub fn fail_over(first: &Path, others: &[PathBuf]) -> io::Result<Option<PathBuf>> {
    let given: Vec<_> = std::iter::once(first.to_owned()).chain(others.iter().cloned()).collect();
    let Some(mut survey) = Survey::take(&given)? else { return Ok(None) };
    moves::replace_lost(&mut survey)?;
    Ok(Some(survey.list.first().to_owned()).filter(|next| *next != canonical(first)))
}

/// Whether `dir` is a data directory on a failed disk. A missing directory has not failed.
#[must_use]
pub fn has_failed(dir: &Path) -> bool {
    match dir.join(MARKER).metadata() {
        Ok(_) => disk_probe::check(dir).is_err(),
        Err(e) => !is_missing(&e) && disk_probe::blames_disk(&e),
    }
}

/// Whether a first data directory is missing, empty, or on a failed disk.
fn is_lost(first: &Path) -> bool {
    first.join(LIST).metadata().is_err_and(|e| is_missing(&e)) || has_failed(first)
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Returns a path in the form that disk lists use. The directory need not exist or be readable.
#[must_use]
pub fn canonical(dir: &Path) -> PathBuf {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let resolve = |above: &Path| {
        let below = dir.strip_prefix(above).ok()?;
        Some(above.canonicalize().ok()?.components().chain(below.components()).collect())
    };
    dir.ancestors().find_map(resolve).unwrap_or_else(|| dir.clone())
}

#[cfg(test)]
mod tests;
