//! Downloads a piece, and hands it to the leader in a temporary file. The piece's own file is never opened,
//! because a waiting reader holds locks on its pages.

use super::directory::LinkedDir;
use crate::error::{Error, Result, log};
use crate::remote::client::Client;
use crate::remote::retry::{PATIENCE, Retry};
use kos_link::calls;
use kos_types::Ino;
use kos_types::upstream::{FetchFailure, FetcherCommand, FilledPiece, RemoteObject};
use std::io::Write as _;
use std::sync::Arc;

pub(super) fn download(dir: &LinkedDir, object: &RemoteObject, off: u64, buffer: &mut Vec<u8>) -> Result<()> {
    if object.version.is_empty() {
        return Err(Error::other(
            "the file has failed its SHA-256 check; refresh the directory to try again",
        ));
    }
    let retry = Retry { patience: PATIENCE, warn: &|error| dir.warn(&error.clone().context(&object.path)) };
    let client = dir.client()?;
    match retry.run(|| client.read(object, off, buffer)) {
        // The user may have saved new keys.
        Err(error) if error.failure == FetchFailure::Denied => match dir.reload_client()? {
            reloaded if Arc::ptr_eq(&reloaded, &client) => Err(error),
            reloaded => retry.run(|| reloaded.read(object, off, buffer)),
        },
        result => result,
    }
}

pub(super) fn fill(dir: &LinkedDir, ino: Ino, off: u64, data: &[u8]) -> Result<()> {
    let store = || -> Result<()> {
        let mut file = calls::open_handle(&dir.top)?;
        file.write_all(data)?;
        let piece = FilledPiece { ino, off, len: data.len() as u64, at: 0 };
        Ok(calls::send(&file, &FetcherCommand::Fill(vec![piece]))?)
    };
    let stored = match store() {
        // The temporary file may have been lost together with a machine.
        Err(error) if error.failure == FetchFailure::Other => {
            log(error.context("storing a piece again"));
            store()
        }
        result => result,
    };
    stored.map_err(|error| error.context("cannot store the fetched data"))
}

/// Fails the reads that wait for a piece. If the object has changed, also updates its name.
pub(super) fn fail(dir: &LinkedDir, ino: Ino, off: u64, object: &RemoteObject, error: Error) {
    let (failure, path) = (error.failure, &object.path);
    dir.report(&FetcherCommand::Fail { ino, off, failure, message: error.context(path).to_string() });
    if failure == FetchFailure::Changed
        && let Err(error) = refresh(dir, path)
    {
        dir.warn(&error.context(format_args!("cannot refresh {path}")));
    }
}

fn refresh(dir: &LinkedDir, path: &str) -> Result<()> {
    let retry = Retry { patience: PATIENCE, warn: &|error| dir.warn(error) };
    let command = match &*dir.client()? {
        Client::Bucket(bucket) => match retry.run(|| bucket.stat(path))? {
            Some((object, _)) => FetcherCommand::Import(vec![object]),
            None => FetcherCommand::Remove(vec![path.to_owned()]),
        },
        // A commit never changes, so the whole commit must have been removed.
        Client::Hub(_) => FetcherCommand::Refresh,
    };
    Ok(calls::send(&dir.handle, &command)?)
}
