//! Decides at startup which of a standalone node's metadata mirrors to use. It performs no I/O.

use std::path::PathBuf;

use kos_types::{Error, Kind, Result};

use super::epochs::Epochs;

/// The state of one metadata mirror, as found at startup.
#[derive(Debug, Clone)]
pub(crate) struct Copy {
    /// The mirror's directory.
    pub(crate) dir: PathBuf,
    pub(crate) epochs: Epochs,
    /// The position of the mirror's last change, comparable across mirrors, or the error that makes the
    /// mirror unusable.
    pub(crate) position: Result<u64>,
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
pub(crate) fn newest(copies: &[Option<Copy>], accepts_loss: bool) -> Result<Option<usize>> {
    let all = || copies.iter().enumerate().filter_map(|(at, copy)| Some((at, copy.as_ref()?)));
    let whole: Vec<_> = all().filter(|(_, copy)| !copy.epochs.unfinished).collect();
    if whole.is_empty() {
        let unfinished = all().next().map(|(_, copy)| copy.dir.display().to_string());
        return unfinished.map_or(Ok(None), |dir| {
            let what = format!("metadata: the mirror in {dir} is incomplete, and its source is missing");
            Err(Error::new(Kind::Io, format!("{what}: is a directory not mounted?")))
        });
    }
    let covers_all = |copy: &Copy| whole.iter().all(|(_, other)| copy.epochs.covers(&other.epochs));
    let latest: Vec<_> = whole.iter().filter(|(_, copy)| covers_all(copy)).collect();
    if latest.is_empty() {
        let dirs: Vec<_> = whole.iter().map(|(_, copy)| copy.dir.display().to_string()).collect();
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
    // Among the mirrors of the latest epoch, choose the one that has the most changes after a crash or power
    // cut.
    let mut best: Option<(u64, usize)> = None;
    for (at, copy) in &latest {
        if let Ok(position) = copy.position
            && best.is_none_or(|(most, _)| position > most)
        {
            best = Some((position, *at));
        }
    }
    if let Some((_, at)) = best {
        return Ok(Some(at));
    }
    // All mirrors of the latest epoch are damaged. A mirror of an older epoch is no substitute, because it
    // lacks synced changes.
    match latest.iter().find_map(|(at, copy)| Some((*at, copy.position.as_ref().err()?))) {
        Some((at, _)) if accepts_loss => Ok(Some(at)),
        Some((_, e)) => Err(damaged(e.step())),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(epochs: &[u64], position: Option<u64>) -> Option<Copy> {
        let position = position.ok_or_else(|| Error::new(Kind::Io, "damaged"));
        let epochs = Epochs { all: epochs.to_vec(), ..Epochs::default() };
        Some(Copy { dir: format!("/{position:?}").into(), epochs, position })
    }

    fn chosen(copies: &[Option<Copy>]) -> Option<Option<usize>> {
        newest(copies, false).ok()
    }

    #[test]
    fn the_newest_whole_copy_wins() {
        assert_eq!(chosen(&[None, None]), Some(None), "a new node");
        assert_eq!(chosen(&[copy(&[], Some(5)), None]), Some(Some(0)), "a state without copies");
        assert_eq!(chosen(&[None, copy(&[1], Some(5))]), Some(Some(1)), "the first directory is lost");
        assert_eq!(chosen(&[copy(&[1], Some(4)), copy(&[1], Some(5))]), Some(Some(1)));
        assert_eq!(chosen(&[copy(&[1], Some(5)), copy(&[1], Some(5))]), Some(Some(0)));
        assert_eq!(chosen(&[copy(&[1], Some(9)), copy(&[1, 2], Some(5))]), Some(Some(1)), "a stale mirror");
        assert_eq!(chosen(&[copy(&[1], None), copy(&[1], Some(5))]), Some(Some(1)), "one is damaged");
    }

    #[test]
    fn what_was_synced_is_not_given_up_unasked() {
        let two = [copy(&[1, 2], Some(5)), copy(&[1, 3], Some(5))];
        let refused = newest(&two, true).expect_err("the mirrors diverged");
        assert!(refused.step().contains("/Ok(5) and /Ok(5) were used separately"), "{refused}");
        let behind = [copy(&[1, 2], None), copy(&[1], Some(5))];
        let refused = newest(&behind, false).expect_err("the other one is older");
        assert!(refused.step().contains("kos up --accept-loss"), "{refused}");
        assert_eq!(newest(&behind, true), Ok(Some(0)), "what is left of the newer one");
        let mut unfinished = copy(&[], Some(5));
        unfinished.as_mut().expect("a copy").epochs.unfinished = true;
        assert_eq!(chosen(&[unfinished.clone(), copy(&[1], Some(1))]), Some(Some(1)));
        assert!(newest(&[None, unfinished], true).is_err());
    }
}
