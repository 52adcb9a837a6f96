//! Tracks the files whose stripes may be less safe than their policies promise. The committer adds files, and
//! `maintenance::recode` examines them in passes. The queue is not stored, so a starting server examines all
//! files. This module does no I/O.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_types::{Error, Ino, RecodingProgress, lock};

use super::protection::{FailureDomains, RecodingState};

/// The maximum number of queued inodes. Beyond it, all files are examined.
const INODES_MAX: usize = 256 << 10;
/// Most queued files need no recoding. Health therefore ignores files that have waited for less than this.
const UNREPORTED_WAIT: Duration = Duration::from_secs(1);
/// The minimum delay before a failed pass is repeated.
const RETRY: Duration = Duration::from_secs(2);

/// What one pass examines.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecodeScope {
    /// Files, and directories with everything below them.
    pub(crate) inodes: BTreeSet<Ino>,
    /// The directories into which those inodes were moved or linked.
    pub(crate) parents: BTreeSet<Ino>,
    /// Whether the policy of any file may have changed.
    pub(crate) all_policies: bool,
    /// Whether the failure domains have changed, which can expose any stripe.
    pub(crate) all_stripes: bool,
    since: Option<Instant>,
}

impl RecodeScope {
    fn has_policy_changes(&self) -> bool {
        self.all_policies || !self.inodes.is_empty()
    }

    fn is_empty(&self) -> bool {
        !self.has_policy_changes() && !self.all_stripes
    }

    pub(crate) fn add_file(&mut self, ino: Ino) {
        self.merge(Self { inodes: [ino].into(), ..Self::default() });
    }

    fn merge(&mut self, other: Self) {
        self.inodes.extend(other.inodes);
        self.parents.extend(other.parents);
        self.all_policies |= other.all_policies;
        self.all_stripes |= other.all_stripes;
        self.since = self.since.into_iter().chain(other.since).min();
        if self.inodes.len().max(self.parents.len()) > INODES_MAX {
            *self = Self { all_policies: true, since: self.since, ..Self::default() };
        }
    }
}

#[derive(Default)]
struct QueueState {
    waiting: RecodeScope,
    running: RecodeScope,
    /// The failure domains when the latest pass began.
    domains: FailureDomains,
    progress: RecodingProgress,
    /// The value of `progress.requested` when the latest pass began, and the time then.
    began: Option<(u64, Instant)>,
    /// Whether the running pass has found a stripe to recode.
    has_found: bool,
    retry_at: Option<Instant>,
}

pub(crate) struct RecodeQueue(Mutex<QueueState>);

impl RecodeQueue {
    pub(crate) fn new() -> Self {
        let queue = Self(Mutex::default());
        queue.add_all();
        queue
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.0)
    }

    fn request(&self, scope: RecodeScope) {
        let mut state = self.state();
        state.progress.requested += 1;
        state.waiting.merge(RecodeScope { since: Some(Instant::now()), ..scope });
    }

    /// Queues a file or a directory tree. `parent` is the directory that has just gained a name for it.
    pub(crate) fn add(&self, ino: Ino, parent: Option<Ino>) {
        self.request(RecodeScope {
            inodes: [ino].into(),
            parents: parent.into_iter().collect(),
            ..RecodeScope::default()
        });
    }

    pub(crate) fn add_all(&self) {
        self.request(RecodeScope { all_policies: true, ..RecodeScope::default() });
    }

    /// Whether `test` holds for the waiting work or for the running pass.
    pub(crate) fn any(&self, test: impl Fn(&RecodeScope) -> bool) -> bool {
        let state = self.state();
        test(&state.waiting) || test(&state.running)
    }

    pub(crate) fn inodes(&self) -> BTreeSet<Ino> {
        let state = self.state();
        &state.waiting.inodes | &state.running.inodes
    }

    pub(crate) fn has_policy_changes(&self) -> bool {
        self.any(RecodeScope::has_policy_changes)
    }

    pub(crate) fn state_for(&self, domains: &FailureDomains) -> RecodingState {
        let state = self.state();
        if state.domains != *domains {
            RecodingState::Running
        } else if state.waiting.is_empty() && state.running.is_empty() {
            RecodingState::Done
        } else if state.progress.error.is_some() {
            RecodingState::Failing
        } else {
            RecodingState::Running
        }
    }

    /// Starts a pass if one is due.
    pub(crate) fn begin(&self, domains: &FailureDomains, now: Instant) -> Option<RecodeScope> {
        let mut state = self.state();
        if state.domains != *domains {
            (state.domains, state.waiting.all_stripes, state.retry_at) = (domains.clone(), true, None);
        }
        if state.waiting.is_empty() || state.retry_at.is_some_and(|at| now < at) {
            return None;
        }
        state.running = std::mem::take(&mut state.waiting);
        state.began = Some((state.progress.requested, now));
        Some(state.running.clone())
    }

    pub(crate) fn note_found(&self) {
        self.state().has_found = true;
    }

    pub(crate) fn note_recoded(&self, bytes: u64) {
        self.state().progress.bytes += bytes;
    }

    /// Ends the running pass. After a failure, `failed` holds what has to be examined again.
    pub(crate) fn end(&self, failed: Option<(Error, RecodeScope)>, now: Instant) {
        let mut state = self.state();
        let Some((requested, began)) = state.began.take() else { return };
        (state.running, state.has_found) = (RecodeScope::default(), false);
        state.retry_at = failed.is_some().then(|| now + RETRY + (now - began).min(RETRY * 30));
        state.progress.error = failed.as_ref().map(|(error, _)| error.to_string());
        let again = failed.map(|(_, again)| again).unwrap_or_default();
        if again.has_policy_changes() {
            state.progress.failed_passes += 1;
        } else {
            state.progress.completed = requested;
        }
        state.waiting.merge(again);
    }

    pub(crate) fn progress(&self) -> RecodingProgress {
        self.state().progress.clone()
    }

    /// Says why the health is not `ok`, if recoding is the reason.
    pub(crate) fn problem(&self, domains: &FailureDomains, now: Instant) -> Option<String> {
        const WEAK: &str = "some files would not survive the failures that their policies cover";
        let state = self.state();
        let is_overdue = |scope: &RecodeScope| scope.since.is_some_and(|since| now > since + UNREPORTED_WAIT);
        let is_reported = |scope: &RecodeScope| scope.all_stripes || is_overdue(scope);
        if let Some(error) = &state.progress.error {
            Some(format!("{WEAK}, and kosfs cannot recode them: {error} (`kos check` lists them)"))
        } else if state.has_found {
            Some(format!(
                "{WEAK}, because a policy or the number of machines or disks has changed; kosfs is recoding them"
            ))
        } else {
            let is_unknown =
                state.domains != *domains || is_reported(&state.waiting) || is_reported(&state.running);
            is_unknown.then(|| {
                "kosfs is checking whether all files are as safe as their policies promise".to_owned()
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use kos_types::Kind;

    use super::*;

    #[test]
    fn a_request_is_complete_only_after_a_later_pass_has_succeeded() {
        let (queue, domains, now) = (RecodeQueue::new(), FailureDomains::default(), Instant::now());
        assert!(queue.begin(&domains, now).is_some_and(|scope| scope.all_policies));
        queue.add(Ino(7), None);
        queue.end(None, now);
        assert_eq!((queue.progress().requested, queue.progress().completed), (2, 1));

        let scope = queue.begin(&domains, now).expect("the file is queued");
        queue.end(Some((Error::new(Kind::NoSpace, "the disks are full"), scope)), now);
        assert!(queue.problem(&domains, now).is_some_and(|why| why.contains("the disks are full")));
        assert_eq!(queue.state_for(&domains), RecodingState::Failing);
        assert!(queue.progress().completed == 1 && queue.begin(&domains, now).is_none());

        assert_eq!(queue.begin(&domains, now + RETRY).expect("a retry").inodes, [Ino(7)].into());
        queue.end(None, now + RETRY);
        assert!(queue.state_for(&domains) == RecodingState::Done && queue.problem(&domains, now).is_none());
        assert_eq!(queue.progress().completed, 2);
    }
}
