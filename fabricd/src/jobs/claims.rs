//! The attempts that agents have listed in their recent registrations.
//!
//! A slow leader turns agents away, for example until the job runner has processed their disconnection. Such an agent
//! is not silent, so its attempts must not count as lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use kos_kernels::Attempt;

use super::agent_protocol::idle_timeout;

struct Claim {
    attempts: BTreeSet<Attempt>,
    until: Instant,
}

/// The latest claim of each agent, by name.
#[derive(Default)]
pub(super) struct Claims(BTreeMap<String, Claim>);

impl Claims {
    pub(super) fn record(&mut self, name: &str, attempts: impl IntoIterator<Item = Attempt>, now: Instant) {
        self.0.retain(|_, claim| now < claim.until);
        let claim = Claim { attempts: attempts.into_iter().collect(), until: now + idle_timeout(true) };
        self.0.insert(name.to_owned(), claim);
    }

    pub(super) fn contains(&self, name: &str, attempt: Attempt, now: Instant) -> bool {
        self.0.get(name).is_some_and(|claim| now < claim.until && claim.attempts.contains(&attempt))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_ends_when_its_agent_is_silent_or_has_restarted() {
        let attempt = Attempt { job: 1, task: 0, number: 1 };
        let now = Instant::now();
        let mut claims = Claims::default();
        claims.record("node-2", [attempt], now);
        assert!(claims.contains("node-2", attempt, now + idle_timeout(true) / 2));
        assert!(!claims.contains("node-2", attempt, now + idle_timeout(true)));
        assert!(!claims.contains("node-3", attempt, now));
        claims.record("node-2", [], now);
        assert!(!claims.contains("node-2", attempt, now));
    }
}
