//! A linearizability checker. Concurrent clients read and write 64-bit registers in one file, and the
//! recorded history must be equivalent to some sequential order.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kos_types::lock;

use crate::Rng;

/// Number of registers in the file. Each register is in its own page.
const REGISTERS: u64 = 4;
/// Required length of the test file.
pub const BYTES: usize = 4096 * REGISTERS as usize;

/// Time after which the workload stops even if it was not told to.
const TIME_MAX: Duration = Duration::from_mins(3);

/// A completed read or write, with its start and end times.
#[derive(Debug, Clone, Copy)]
struct RecordedCall {
    is_write: bool,
    started: Instant,
    ended: Instant,
}

/// All completed reads and writes, grouped by register and by the value read or written.
#[derive(Debug, Default)]
pub struct RegisterHistory {
    last_value: AtomicU64,
    calls: Mutex<BTreeMap<(u64, u64), Vec<RecordedCall>>>,
}

impl RegisterHistory {
    /// Performs and records random reads and writes until `is_over` is set. The file must initially be all
    /// zeros. Every write uses a unique value.
    ///
    /// # Panics
    ///
    /// If a read or write fails.
    pub fn run_workload(&self, file: &File, mut rng: Rng, is_over: &AtomicBool) {
        let start = Instant::now();
        // The time limit is needed because a test that panics never sets the stop flag.
        while !is_over.load(Ordering::Relaxed) && start.elapsed() < TIME_MAX {
            let (register, writes) = (rng.below(REGISTERS), rng.below(2) == 0);
            let (at, begun) = (register * 4096, Instant::now());
            let value = if writes {
                let value = self.last_value.fetch_add(1, Ordering::Relaxed) + 1;
                file.write_all_at(&value.to_le_bytes(), at).expect("write");
                value
            } else {
                let mut found = [0; 8];
                file.read_exact_at(&mut found, at).expect("read");
                u64::from_le_bytes(found)
            };
            let call = RecordedCall { is_write: writes, started: begun, ended: Instant::now() };
            lock(&self.calls).entry((register, value)).or_default().push(call);
        }
    }

    /// Checks that the recorded reads and writes are linearizable, and returns the number of calls checked.
    ///
    /// The calls are grouped by the value that they wrote or read. In each group, let E be the earliest end
    /// time and S the latest start time.
    /// - If E is before S, the register must have held the value for the whole time from E to S.
    /// - Otherwise all of the calls overlap. The register must have held the value at some instant between S
    ///   and E.
    ///
    /// The check fails if these rules require a register to hold two values at once.
    ///
    /// # Errors
    ///
    /// A description of the first violation found.
    pub fn check(&self) -> Result<usize, String> {
        let calls = lock(&self.calls);
        let (mut lasting, mut brief) = (Vec::new(), Vec::new());
        for (&(register, value), calls) in &*calls {
            let written = calls.iter().find(|call| call.is_write);
            match written {
                None if value != 0 => return Err(format!("{register}: {value} was read and never written")),
                Some(written) if calls.iter().any(|call| call.ended < written.started) => {
                    return Err(format!("{register}: {value} was read before it was written"));
                }
                _ => {}
            }
            let begun = calls.iter().map(|call| call.started).max();
            // Find the earliest end time of the calls for this value. The initial value 0 is a special case,
            // because it was there before any call. Its end time is `None`, which sorts before all real
            // times.
            let ended = calls.iter().map(|call| call.ended).min().filter(|_| value != 0);
            if ended < begun {
                lasting.push((register, ended, begun, value))
            } else {
                brief.push((register, begun, ended, value))
            }
        }
        lasting.sort_unstable();
        for pair in lasting.windows(2) {
            if pair[0].0 == pair[1].0 && pair[1].1 < pair[0].2 {
                return Err(format!("{}: both {} and {} were there", pair[0].0, pair[0].3, pair[1].3));
            }
        }
        for (register, begun, ended, value) in brief {
            let next = lasting.partition_point(|other| (other.0, other.1) < (register, begun));
            let around = next.checked_sub(1).map(|before| lasting[before]);
            if let Some((_, _, _, other)) = around.filter(|around| around.0 == register && ended < around.2) {
                return Err(format!("{register}: {value} was there while {other} was"));
            }
        }
        Ok(calls.values().map(Vec::len).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a history of one register. Each call is (operation, value, start time, end time).
    fn check(calls: &[(&str, u64, u64, u64)]) -> Result<usize, String> {
        let (history, start) = (RegisterHistory::default(), Instant::now());
        for &(what, value, begun, ended) in calls {
            let [begun, ended] = [begun, ended].map(|at| start + Duration::from_secs(at));
            let call = RecordedCall { is_write: what == "write", started: begun, ended };
            lock(&history.calls).entry((0, value)).or_default().push(call);
        }
        history.check()
    }

    #[test]
    fn checker_accepts_only_linearizable_histories() {
        assert_eq!(
            check(&[("read", 0, 0, 9), ("write", 1, 1, 5), ("read", 1, 2, 3), ("read", 0, 2, 3)]),
            Ok(4)
        );
        assert_eq!(
            check(&[("write", 1, 0, 9), ("write", 2, 0, 9), ("read", 2, 1, 2), ("read", 1, 3, 4)]),
            Ok(4)
        );
        let old = check(&[("write", 1, 0, 1), ("write", 2, 2, 3), ("read", 1, 4, 5)]);
        assert_eq!(old, Err("0: 2 was there while 1 was".into()), "an old one after a new one");
        let back = check(&[("write", 1, 0, 9), ("read", 1, 1, 2), ("read", 0, 3, 4)]);
        assert!(back.is_err(), "back and forth: {back:?}");
        let twice =
            [("write", 1, 0, 1), ("write", 2, 0, 9), ("read", 2, 2, 3), ("read", 1, 4, 5), ("read", 2, 6, 7)];
        assert_eq!(check(&twice), Err("0: both 1 and 2 were there".into()));
        assert!(check(&[("read", 7, 0, 1)]).is_err(), "never written");
        assert!(check(&[("read", 7, 0, 1), ("write", 7, 2, 3)]).is_err(), "not yet");
    }
}
