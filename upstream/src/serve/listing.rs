//! Makes an upstream directory's names match the server's listing. Names are removed only after the whole
//! listing has arrived.

use super::directory::LinkedDir;
use super::listed::ListedPaths;
use crate::error::{Error, Result};
use crate::remote::retry::{PATIENCE, Retry};
use kos_link::calls::Batch;
use kos_link::tree::{self, TreeEntry};
use kos_types::upstream::{FetcherCommand, LinkStatus, OBJECTS_MAX, SyncSummary};
use std::sync::mpsc::sync_channel;
use std::{io, panic, thread};

/// The number of downloaded pages that may wait to be imported.
const PAGES_QUEUED_MAX: usize = 2;

pub(super) fn run(dir: &LinkedDir, status: &LinkStatus) -> Result<SyncSummary> {
    let was_empty = tree::is_empty(&dir.top)?;
    let listed = import(dir, status.synced.is_none())?;
    if was_empty || !remove_unlisted(dir, &listed)? {
        return Ok(listed.summary);
    }
    drop(listed);
    Ok(import(dir, false)?.summary)
}

fn import(dir: &LinkedDir, is_first: bool) -> Result<ListedPaths> {
    let client = dir.reload_client()?;
    let retry = Retry { patience: PATIENCE, warn: &|error| dir.warn(error) };
    let first = if is_first { retry.first_contact() } else { retry };
    let failed = |error: io::Error| Error::from(error).context("cannot create the listed files");
    thread::scope(|scope| {
        let (sender, pages) = sync_channel(PAGES_QUEUED_MAX);
        let lister =
            scope.spawn(move || client.list(first, retry, |page| sender.send(page).map_err(Error::other)));
        let (mut listed, mut batch) =
            (ListedPaths::default(), Batch::new(&dir.handle, FetcherCommand::Import));
        for page in pages {
            listed.summary.skipped += page.skipped;
            page.folders.iter().for_each(|folder| listed.add_parents(folder));
            page.objects.iter().for_each(|object| listed.add(&object.path, object.size));
            if listed.count() > OBJECTS_MAX {
                return Err(Error::other(format!(
                    "more than {OBJECTS_MAX} files and directories; use a longer prefix"
                )));
            }
            import_folders(dir, &page.folders).map_err(failed)?;
            for object in page.objects {
                batch
                    .push(object.path.len() + object.version.len() + object.commit.len(), object)
                    .map_err(failed)?;
            }
            batch.flush().map_err(failed)?;
        }
        lister.join().unwrap_or_else(|payload| panic::resume_unwind(payload))?;
        listed.finish();
        Ok(listed)
    })
}

fn import_folders(dir: &LinkedDir, folders: &[String]) -> io::Result<()> {
    let mut batch = Batch::new(&dir.handle, FetcherCommand::Import);
    for path in folders {
        let (version, commit, mtime) = Default::default();
        batch.push(
            path.len(),
            kos_types::upstream::RemoteObject { path: path.clone(), size: 0, mtime, version, commit },
        )?;
    }
    batch.flush()
}

/// Removes the files and directories that the server no longer lists. Returns true if the import must be
/// repeated, because a removed directory was in the way of a listed file with the same path.
fn remove_unlisted(dir: &LinkedDir, listed: &ListedPaths) -> Result<bool> {
    let (mut batch, mut hid_file) = (Batch::new(&dir.handle, FetcherCommand::Remove), false);
    let walked = tree::walk(&dir.top, &mut |path, entry| {
        match entry {
            TreeEntry::File { .. } if !listed.has_file(path) => {}
            TreeEntry::Directory if !listed.has_directory(path) => hid_file |= listed.has_file(path),
            TreeEntry::Unreadable(error) => return Err(error),
            _ => return Ok(()),
        }
        batch.push(path.len(), path.to_owned())
    });
    walked
        .and_then(|()| batch.flush())
        .map_err(|error| Error::from(error).context("cannot remove old names"))?;
    Ok(hid_file)
}
