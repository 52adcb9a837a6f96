//! How long a sync waits for nodes that have not answered it: their disks may hang, and all changes wait behind a commit.

use std::time::Duration;

/// For a node that answers others, and that the stripes cannot do without.
pub(super) const SYNC_LIMIT: Duration = Duration::from_secs(30);
/// From when the others have done enough.
const SPARE_LIMIT: Duration = Duration::from_secs(2);

/// The nodes that one sync still waits for.
#[derive(Default)]
pub(super) struct Stragglers {
    waited: Duration,
    /// How long it had waited when it could first do without all of them.
    needless: Option<Duration>,
}

impl Stragglers {
    /// It has waited so long, and could do without them or not.
    pub(super) fn look(&mut self, waited: Duration, can_lack: bool) {
        self.waited = waited;
        self.needless = can_lack.then(|| self.needless.unwrap_or(waited));
    }

    /// Whether they have held it up without need for so long that the next ones are not to wait.
    pub(super) fn have_stalled(&self) -> bool {
        self.needless.is_some_and(|since| self.waited >= since + SPARE_LIMIT)
    }

    /// Whether it goes on waiting for one, which may have stalled an earlier sync.
    pub(super) fn is_awaited(&self, has_stalled: bool) -> bool {
        let is_spared = self.have_stalled() || self.needless.is_some() && has_stalled;
        !is_spared && self.waited < SYNC_LIMIT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After these looks, in seconds: whether one is awaited that has not stalled before, and one that has.
    fn awaited(looks: &[(u64, bool)]) -> [bool; 2] {
        let mut stragglers = Stragglers::default();
        looks.iter().for_each(|&(secs, can_lack)| stragglers.look(Duration::from_secs(secs), can_lack));
        [false, true].map(|has_stalled| stragglers.is_awaited(has_stalled))
    }

    #[test]
    fn who_is_needed_is_waited_for_until_the_limit() {
        assert_eq!(awaited(&[]), [true, true]);
        assert_eq!(awaited(&[(29, false)]), [true, true]);
        assert_eq!(awaited(&[(30, false)]), [false, false]);
    }

    #[test]
    fn who_is_not_needed_has_two_seconds_from_then_on_and_only_once() {
        assert_eq!(awaited(&[(5, false), (6, true), (7, true)]), [true, false]);
        assert_eq!(awaited(&[(5, false), (6, true), (8, true)]), [false, false]);
    }

    #[test]
    fn who_is_needed_again_as_another_one_failed_is_waited_for() {
        assert_eq!(awaited(&[(1, true), (4, false)]), [true, true]);
    }
}
