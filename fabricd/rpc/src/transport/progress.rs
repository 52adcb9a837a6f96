//! Tells a slow transfer from a stalled one. On a link that other programs fill, one stripe can take a minute.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kos_types::detection_time;

use crate::limits::FRAME_DEADLINE;

/// A frame's deadline restarts after this many bytes, so a peer cannot hold a buffer with a trickle of data.
const STEP_BYTES: usize = 128 << 10;
/// A frame that has taken this long is slow. The progress of faster frames is not worth a report.
const SLOW: Duration = Duration::from_secs(1);

static SLOW_SEND_ADVANCED: AtomicBool = AtomicBool::new(false);

/// The progress of sending or receiving one frame.
pub(super) struct Transfer {
    began: Instant,
    last_step: Instant,
    /// The bytes since `last_step`.
    bytes: usize,
}

impl Transfer {
    pub(super) const fn new(now: Instant) -> Self {
        Self { began: now, last_step: now, bytes: 0 }
    }

    /// Counts transferred bytes. Returns true if the frame is slow, and has completed another step.
    pub(super) fn advance(&mut self, bytes: usize, now: Instant) -> bool {
        self.bytes += bytes;
        if self.bytes < STEP_BYTES {
            return false;
        }
        (self.last_step, self.bytes) = (now, 0);
        now > self.began + SLOW
    }

    pub(super) fn has_stalled(&self, now: Instant) -> bool {
        now > self.last_step + detection_time(FRAME_DEADLINE)
    }
}

pub(super) fn record_slow_send() {
    SLOW_SEND_ADVANCED.store(true, Ordering::Relaxed);
}

/// Whether a slow frame of this process has advanced since the last call. A mount's only large frames hold file data.
pub(crate) fn take_slow_send() -> bool {
    SLOW_SEND_ADVANCED.swap(false, Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_frame_continues_but_a_trickle_stalls() {
        let (began, limit) = (Instant::now(), detection_time(FRAME_DEADLINE));
        let mut transfer = Transfer::new(began);
        assert!(!transfer.advance(STEP_BYTES, began), "a fast frame is not reported");
        for step in 1..=10 {
            assert!(!transfer.has_stalled(began + limit * step));
            assert!(transfer.advance(STEP_BYTES, began + limit * step));
        }
        assert!(!transfer.advance(STEP_BYTES - 1, began + limit * 11));
        assert!(transfer.has_stalled(began + limit * 12));
    }
}
