//! How a new version of a service takes the place of earlier ones: a copy of it begins, and when that is healthy an old one
//! leaves. Old ones are only held back until the new version is whole, so without that they come back.

use alloc::vec;
use alloc::vec::Vec;

/// How a copy is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It answers.
    Healthy,
    /// It does not yet, or no more.
    Silent,
    /// It is to end.
    Leaving,
    /// Its worker has not said yet.
    Unknown,
}

/// A task of a service that runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Running {
    /// Its number in the job.
    pub task: u32,
    /// Who runs it.
    pub worker: u64,
    /// How it is.
    pub standing: Standing,
}

/// A job among those that have one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Its tasks that have not ended for good.
    pub wanted: usize,
    /// Those of them that run.
    pub copies: Vec<Running>,
}

/// What is to become of a version now.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Turn {
    /// So many of its copies may begin.
    pub may_start: usize,
    /// These tasks leave.
    pub leave: Vec<u32>,
    /// It is needed no more.
    pub is_over: bool,
}

impl Version {
    /// How many of its copies are so.
    #[must_use]
    pub fn count(&self, standing: Standing) -> usize {
        self.copies.iter().filter(|copy| copy.standing == standing).count()
    }
}

/// For each of the versions, which come the oldest first. At least `gone` old copies stay away: new ones need their room.
#[must_use]
pub fn turns(versions: &[Version], gone: usize) -> Vec<Turn> {
    let mut turns = vec![Turn::default(); versions.len()];
    let Some((new, old)) = versions.split_last() else { return turns };
    if !old.is_empty() && versions.iter().any(|version| version.count(Standing::Unknown) > 0) {
        return turns;
    }
    let healthy = new.count(Standing::Healthy);
    turns[old.len()].may_start = if old.iter().all(|version| version.count(Standing::Healthy) == 0) {
        // Nothing is to be lost.
        new.wanted
    } else {
        usize::from(healthy == new.copies.len())
    };
    let is_whole = healthy >= new.wanted;
    let had = old.iter().map(|version| version.wanted).max().unwrap_or(0);
    let mut kept = if is_whole { 0 } else { had.saturating_sub(healthy.max(gone)) };
    for (at, version) in old.iter().enumerate().rev() {
        // Only the first one was ever whole: of those between, no more begins.
        let allowed = kept.min(if at == 0 { version.wanted } else { version.count(Standing::Healthy) });
        kept -= allowed;
        let mut staying: Vec<_> =
            version.copies.iter().filter(|copy| copy.standing != Standing::Leaving).collect();
        // Those leave first that do not answer, and then those beside a new one.
        let is_beside = |worker| new.copies.iter().any(|copy| copy.worker == worker);
        staying.sort_by_key(|copy| (copy.standing != Standing::Healthy, is_beside(copy.worker)));
        turns[at] = Turn {
            may_start: allowed.saturating_sub(staying.len()),
            leave: staying.iter().skip(allowed).map(|copy| copy.task).collect(),
            is_over: version.copies.is_empty() && (is_whole || at > 0),
        };
    }
    turns
}
