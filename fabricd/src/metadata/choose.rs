//! Decides at startup which of a standalone node's metadata mirrors to use. It performs no I/O.

use std::path::PathBuf;

use kos_types::{Error, Kind, Result};

use super::epochs::Epochs;

/// The state of one metadata mirror, as found at startup.
#[derive(Debug, Clone)]
pub(crate) struct MirrorCandidate {
    /// The mirror's directory.
    pub(crate) dir: PathBuf,
    pub(crate) epochs: Epochs,
    /// A number that shows how up to date this mirror is, or an error if the mirror is unusable. A mirror
    /// with more changes has a higher position. RocksDB's own sequence numbers are not used, because they
    /// cannot be compared between mirrors.
    pub(crate) position: Result<u64>,
    /// The sequence number of the last commit in this mirror, if it can be read. Mirrors are normally
    /// compared by their `epochs`. If that file is lost, only this number shows how recent the mirror is.
    pub(crate) last_commit: Option<u64>,
}

/// Builds the error for damaged metadata, with advice on how to start without the lost data.
pub(crate) fn damaged(what: &str) -> Error {
    let what = format!(
        "{what}. Nothing was changed. If you have a copy of the directory, restore it. To \
         continue without the lost data, run `kos up --accept-loss`"
    );
    Error::new(Kind::Io, what)
}

/// Returns the index of the newest mirror, or `None` if there is no metadata at all.
///
/// # Errors
/// `Io` if starting would lose synced changes, or if two mirrors have diverged.
pub(crate) fn newest(mirrors: &[Option<MirrorCandidate>], accepts_loss: bool) -> Result<Option<usize>> {
    let Some(chosen) = newest_by_epochs(mirrors, accepts_loss)? else { return Ok(None) };
    let Some(last) = mirrors[chosen].as_ref().and_then(|mirror| mirror.last_commit) else {
        return Ok(Some(chosen));
    };
    let all = mirrors.iter().enumerate().filter_map(|(at, mirror)| Some((at, mirror.as_ref()?)));
    let ahead =
        all.filter(|(_, mirror)| mirror.epochs == Epochs::default() && mirror.last_commit > Some(last));
    match ahead.max_by_key(|(_, mirror)| mirror.last_commit) {
        None => Ok(Some(chosen)),
        Some((at, _)) if accepts_loss => Ok(Some(at)),
        Some((_, mirror)) => Err(damaged(&format!(
            "metadata: {} has the newest changes, but its epoch file cannot be read",
            mirror.dir.display()
        ))),
    }
}

/// Like [`newest`], but treats a mirror without a readable epoch file as older than all others.
fn newest_by_epochs(mirrors: &[Option<MirrorCandidate>], accepts_loss: bool) -> Result<Option<usize>> {
    let all = || mirrors.iter().enumerate().filter_map(|(at, mirror)| Some((at, mirror.as_ref()?)));
    let complete: Vec<_> = all().filter(|(_, mirror)| !mirror.epochs.unfinished).collect();
    if complete.is_empty() {
        let unfinished = all().next().map(|(_, mirror)| mirror.dir.display().to_string());
        return unfinished.map_or(Ok(None), |dir| {
            let what = format!("metadata: the mirror in {dir} is incomplete, and its source is missing");
            Err(Error::new(Kind::Io, format!("{what}: is a directory not mounted?")))
        });
    }
    let covers_all =
        |mirror: &MirrorCandidate| complete.iter().all(|(_, other)| mirror.epochs.covers(&other.epochs));
    let latest: Vec<_> = complete.iter().filter(|(_, mirror)| covers_all(mirror)).collect();
    if latest.is_empty() {
        let dirs: Vec<_> = complete.iter().map(|(_, mirror)| mirror.dir.display().to_string()).collect();
        let (dirs, last) = (dirs.join(" and "), dirs.last().cloned().unwrap_or_default());
        return Err(Error::new(
            Kind::Io,
            format!(
                "metadata: the mirrors {dirs} were used separately and hold different changes. \
                 Nothing was changed. Decide which one to keep and move the other away, for \
                 example: mv {last} {last}.other"
            ),
        ));
    }
    // `latest` holds the mirrors that were in sync when the node stopped. A crash or power cut can still
    // leave them at different positions, so choose the mirror with the most changes.
    let mut best: Option<(u64, usize)> = None;
    for (at, mirror) in &latest {
        if let Ok(position) = mirror.position
            && best.is_none_or(|(most, _)| position > most)
        {
            best = Some((position, *at));
        }
    }
    if let Some((_, at)) = best {
        return Ok(Some(at));
    }
    // All mirrors that were in sync are damaged. Do not fall back to a mirror that was dropped earlier,
    // because it lacks synced changes.
    match latest.iter().find_map(|(at, mirror)| Some((*at, mirror.position.as_ref().err()?))) {
        Some((at, _)) if accepts_loss => Ok(Some(at)),
        Some((_, e)) => Err(damaged(e.step())),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mirror(epochs: &[u64], position: Option<u64>) -> Option<MirrorCandidate> {
        let position = position.ok_or_else(|| Error::new(Kind::Io, "damaged"));
        let epochs = Epochs { all: epochs.to_vec(), ..Epochs::default() };
        Some(MirrorCandidate { dir: format!("/{position:?}").into(), epochs, position, last_commit: None })
    }

    fn chosen(mirrors: &[Option<MirrorCandidate>]) -> Option<Option<usize>> {
        newest(mirrors, false).ok()
    }

    #[test]
    fn newest_complete_mirror_is_chosen() {
        assert_eq!(chosen(&[None, None]), Some(None), "a new node");
        assert_eq!(chosen(&[mirror(&[], Some(5)), None]), Some(Some(0)), "a state without copies");
        assert_eq!(chosen(&[None, mirror(&[1], Some(5))]), Some(Some(1)), "the first directory is lost");
        assert_eq!(chosen(&[mirror(&[1], Some(4)), mirror(&[1], Some(5))]), Some(Some(1)));
        assert_eq!(chosen(&[mirror(&[1], Some(5)), mirror(&[1], Some(5))]), Some(Some(0)));
        assert_eq!(
            chosen(&[mirror(&[1], Some(9)), mirror(&[1, 2], Some(5))]),
            Some(Some(1)),
            "a stale mirror"
        );
        assert_eq!(chosen(&[mirror(&[1], None), mirror(&[1], Some(5))]), Some(Some(1)), "one is damaged");
    }

    #[test]
    fn synced_changes_are_not_dropped_without_consent() {
        let two = [mirror(&[1, 2], Some(5)), mirror(&[1, 3], Some(5))];
        let refused = newest(&two, true).expect_err("the mirrors diverged");
        assert!(refused.step().contains("/Ok(5) and /Ok(5) were used separately"), "{refused}");
        let behind = [mirror(&[1, 2], None), mirror(&[1], Some(5))];
        let refused = newest(&behind, false).expect_err("the other one is older");
        assert!(refused.step().contains("kos up --accept-loss"), "{refused}");
        assert_eq!(newest(&behind, true), Ok(Some(0)), "what is left of the newer one");
        let mut unfinished = mirror(&[], Some(5));
        unfinished.as_mut().expect("a copy").epochs.unfinished = true;
        assert_eq!(chosen(&[unfinished.clone(), mirror(&[1], Some(1))]), Some(Some(1)));
        assert!(newest(&[None, unfinished], true).is_err());
    }
}
