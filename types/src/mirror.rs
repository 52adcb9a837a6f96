//! What `kos snap mirror` tells the cluster about its progress, for health and metrics.

use std::fmt;

/// The prefix of the attribute of `mem` that holds a mirror's [`MirrorStatus`]. The mirror's name follows.
pub const STATUS_XATTR_PREFIX: &str = "user.kosfs.mirror.";
/// A mirror is late if the copy is older than three intervals plus this many seconds.
const SLACK_SECS: u64 = 900;

/// Returns the start of the names of a mirror's snapshots.
#[must_use]
pub fn snapshot_prefix(mirror: &str) -> String {
    format!("mirror-{mirror}.")
}

/// The progress of a mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MirrorStatus {
    /// The Unix time of the last snapshot that the other site has confirmed, or of the mirror's first snapshot.
    pub taken: i64,
    /// The seconds between rounds, or 0 if another program starts each round.
    pub every: u64,
    /// The number of paths that the copy lacks.
    pub missing: u64,
}

impl MirrorStatus {
    /// Parses the value of the attribute. Later releases may append fields.
    #[must_use]
    pub fn parse(value: &[u8]) -> Option<Self> {
        let mut words = str::from_utf8(value).ok()?.split(' ');
        let taken = words.next()?.parse().ok()?;
        Some(Self { taken, every: words.next()?.parse().ok()?, missing: words.next()?.parse().ok()? })
    }

    /// Returns the age of the copy at the Unix time `now`.
    #[must_use]
    pub fn lag_secs(self, now: i64) -> u64 {
        now.saturating_sub(self.taken).try_into().unwrap_or(0)
    }

    /// Describes what is wrong with the mirror `name`, if anything.
    #[must_use]
    pub fn problem(self, name: &str, now: i64) -> Option<String> {
        let lag = self.lag_secs(now);
        if self.every > 0 && lag > self.every.saturating_mul(3).saturating_add(SLACK_SECS) {
            return Some(format!(
                "the mirror {name} is {} minutes behind (check `kos snap mirror`; to retire the mirror, delete its \
                 snapshots)",
                lag / 60
            ));
        }
        (self.missing > 0).then(|| {
            format!(
                "the copy of the mirror {name} lacks {} files (`kos snap mirror` names them)",
                self.missing
            )
        })
    }
}

impl fmt::Display for MirrorStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.taken, self.every, self.missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_or_incomplete_mirror_is_a_problem() {
        let status = MirrorStatus { taken: 1000, every: 300, missing: 0 };
        assert_eq!(MirrorStatus::parse(status.to_string().as_bytes()), Some(status));
        assert_eq!([0, 2800].map(|now| status.problem("west", now)), [None, None]);
        assert!(status.problem("west", 2801).is_some_and(|text| text.contains("30 minutes behind")));
        assert_eq!(MirrorStatus { every: 0, ..status }.problem("west", 9999), None);
        let incomplete = MirrorStatus { missing: 2, ..status }.problem("west", 1000);
        assert!(incomplete.is_some_and(|text| text.contains("lacks 2 files")));
    }
}
