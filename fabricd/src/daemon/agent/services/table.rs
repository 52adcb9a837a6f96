//! The agent's routing table for services. It performs no I/O.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use fabricd::agent_protocol::{Health, Route, Routes, Way};
use kos_kernels::{Attempt, Service};
use kos_types::lock;

/// How long an unreachable instance is used only as a last resort. By then the leader will have updated its
/// route.
const SHUNNED: Duration = Duration::from_secs(10);

/// The service instances that run on this agent, and the routes to all instances in the cluster.
pub(super) struct Table {
    known: Mutex<Known>,
    changed: Box<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct Known {
    own: BTreeMap<Attempt, Own>,
    /// The instances of each service, keyed by the service's port, in round-robin order.
    routes: BTreeMap<u16, Vec<Route>>,
    shunned: BTreeMap<Attempt, Instant>,
}

/// A service instance that runs on this agent.
struct Own {
    service: Service,
    word: String,
    health: Health,
    connections: usize,
    leaves: bool,
}

/// The destination chosen for a new connection to a service.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// A local instance, with its secret token.
    Own(Attempt, String),
    /// An instance on another agent, with that agent's gateway address and the instance's token.
    Far(Attempt, SocketAddr, String),
    /// The service has no healthy instance at the moment.
    Nobody,
    /// The service has ended.
    Over,
}

/// A guard that counts one open connection to a local instance until it is dropped.
pub(super) struct Visit<'a> {
    table: &'a Table,
    attempt: Attempt,
    pub(super) service: Service,
}

impl Table {
    pub(super) fn new(changed: impl Fn() + Send + Sync + 'static) -> Self {
        Self { known: Mutex::default(), changed: Box::new(changed) }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        lock(&self.known)
    }

    pub(super) fn add(&self, attempt: Attempt, service: Service, word: String) {
        let own = Own { service, word, health: Health::Starting, connections: 0, leaves: false };
        self.known().own.insert(attempt, own);
    }

    pub(super) fn remove(&self, attempt: Attempt) {
        self.known().own.remove(&attempt);
    }

    /// Records the health of a local instance. Returns false if the instance has ended.
    pub(super) fn note(&self, attempt: Attempt, health: Health) -> bool {
        let was = self.known().own.get_mut(&attempt).map(|own| std::mem::replace(&mut own.health, health));
        if was.is_some_and(|was| was != health) {
            (self.changed)();
        }
        was.is_some()
    }

    pub(super) fn has_own(&self) -> bool {
        !self.known().own.is_empty()
    }

    /// Returns the health and the token of each local instance.
    pub(super) fn own(&self) -> Vec<(Attempt, Health, String)> {
        let health = |own: &Own| if own.leaves && own.connections == 0 { Health::Idle } else { own.health };
        self.known().own.iter().map(|(&attempt, own)| (attempt, health(own), own.word.clone())).collect()
    }

    pub(super) fn route(&self, routes: Routes) {
        let known = &mut *self.known();
        let before = std::mem::take(&mut known.routes);
        for (port, mut copies) in routes {
            let before = before.get(&port).map_or(&[][..], Vec::as_slice);
            let place = |copy: &Route| before.iter().position(|old| old.attempt == copy.attempt);
            for copy in &mut copies {
                if let Some(at) = place(copy).filter(|_| copy.way == Way::Unknown) {
                    copy.way = before[at].way.clone();
                }
                if let Some(own) = known.own.get_mut(&copy.attempt) {
                    own.leaves = copy.way == Way::Leaving;
                }
            }
            // Preserve the round-robin order across route updates.
            copies.sort_by_key(place);
            known.routes.insert(port, copies);
        }
    }

    /// Returns the ports of all services.
    pub(super) fn ports(&self) -> Vec<u16> {
        self.known().routes.keys().copied().collect()
    }

    /// Whether the routes for `port` still list this instance, which means that it may be running.
    pub(super) fn has(&self, port: u16, attempt: Attempt) -> bool {
        self.known().routes.get(&port).is_some_and(|copies| copies.iter().any(|copy| copy.attempt == attempt))
    }

    /// Chooses the next healthy instance in round-robin order, avoiding instances that were recently
    /// unreachable.
    pub(super) fn next(&self, port: u16) -> Next {
        let Known { own, routes, shunned } = &mut *self.known();
        let Some(copies) = routes.get_mut(&port) else { return Next::Over };
        shunned.retain(|_, since| since.elapsed() < SHUNNED);
        let open = copies.iter().enumerate().filter_map(|(at, copy)| match &copy.way {
            Way::Open(gate, word) => Some((at, copy.attempt, *gate, word)),
            Way::Closed | Way::Leaving | Way::Unknown => None,
        });
        let Some((at, attempt, gate, word)) =
            open.min_by_key(|(_, attempt, ..)| shunned.get(attempt).copied())
        else {
            return Next::Nobody;
        };
        let word = word.clone();
        copies[at..].rotate_left(1);
        if own.contains_key(&attempt) { Next::Own(attempt, word) } else { Next::Far(attempt, gate, word) }
    }

    /// Records that connecting to an instance failed, so that other instances are preferred for a while.
    pub(super) fn shun(&self, attempt: Attempt) {
        self.known().shunned.insert(attempt, Instant::now());
    }

    /// Counts a new connection to the local instance with this token. Returns `None` if no instance matches
    /// or it is draining.
    pub(super) fn visit(&self, word: &[u8]) -> Option<Visit<'_>> {
        // Compare in constant time, so that timing does not reveal the token.
        let is_its = |own: &Own| {
            let differs = own.word.bytes().zip(word).fold(0, |differs, (one, other)| differs | (one ^ other));
            own.word.len() == word.len() && differs == 0
        };
        let mut known = self.known();
        let (&attempt, own) = known.own.iter_mut().find(|(_, own)| is_its(own) && !own.leaves)?;
        own.connections += 1;
        Some(Visit { table: self, attempt, service: own.service.clone() })
    }
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        let is_idle = self.table.known().own.get_mut(&self.attempt).is_some_and(|own| {
            own.connections -= 1;
            own.leaves && own.connections == 0
        });
        if is_idle {
            (self.table.changed)();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: u16 = 61_000;

    const fn attempt(task: u32) -> Attempt {
        Attempt { job: 1, task, number: 1 }
    }

    fn open() -> Way {
        Way::Open(([10, 0, 0, 1], 1).into(), "word".into())
    }

    fn route(table: &Table, ways: &[Way]) {
        let copies = (0..).zip(ways).map(|(task, way)| Route { attempt: attempt(task), way: way.clone() });
        table.route(vec![(PORT, copies.collect())]);
    }

    fn turns<const N: usize>(table: &Table) -> [u32; N] {
        [(); N].map(|()| match table.next(PORT) {
            Next::Own(attempt, _) | Next::Far(attempt, ..) => attempt.task,
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn healthy_copies_take_turns_and_one_that_was_not_reached_comes_last() {
        let table = Table::new(|| ());
        assert_eq!(table.next(PORT), Next::Over);
        route(&table, &[Way::Closed, Way::Unknown]);
        assert_eq!(table.next(PORT), Next::Nobody);
        route(&table, &[open(), open(), Way::Closed, open()]);
        assert_eq!(turns(&table), [3, 0, 1, 3]);
        // After a failover, the new leader has no report on the first two instances yet, so their old routes
        // stay in use.
        route(&table, &[Way::Unknown, Way::Unknown, Way::Unknown, Way::Leaving]);
        assert_eq!(turns(&table), [0, 1, 0]);
        table.shun(attempt(1));
        assert_eq!(turns(&table), [0, 0]);
        route(&table, &[Way::Closed, open()]);
        assert_eq!(turns(&table), [1]);
        assert!(table.has(PORT, attempt(0)) && !table.has(PORT, attempt(3)));
    }

    #[test]
    fn a_copy_is_reached_by_its_word_alone_and_is_idle_once_it_leaves_without_connections() {
        let table = Table::new(|| ());
        table.add(attempt(0), Service { port: 80, health: None, door: String::new() }, "word".into());
        assert!(table.note(attempt(0), Health::Healthy) && !table.note(attempt(1), Health::Healthy));
        for wrong in ["", "wor", "worm", "words"] {
            assert!(table.visit(wrong.as_bytes()).is_none(), "{wrong}");
        }
        let visit = table.visit(b"word").expect("its word");
        route(&table, &[Way::Leaving]);
        assert!(table.visit(b"word").is_none());
        assert_eq!(table.own()[0].1, Health::Healthy);
        drop(visit);
        assert_eq!(table.own()[0].1, Health::Idle);
    }
}
