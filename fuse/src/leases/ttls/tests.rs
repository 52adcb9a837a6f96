//! A seeded simulation of the kernel's cache for one directory. It models threads that stall before they
//! process a reply, the directory's lock, and changes by this and other mounts. No call may see state that
//! was replaced before the call began, and every call must finish. The kernel may lack `EXPIRE_ONLY`.

use kos_types::Cred;

use super::*;
use crate::tests::Rng;

const DIR: Ino = Ino(90);
const NAMES: usize = 2;
const THREADS: usize = 4;
const STEP: Duration = Duration::from_millis(10);
const STEPS: u32 = 6000;
/// The time limit for one simulated system call. It allows for the worst case: the call is queued behind
/// other threads, and each of them stalls and then waits for a TTL to expire.
const DEADLINE: Duration = Duration::from_secs(40);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    GateNotShut,
    TtlDespiteClosedGate,
    TtlWithoutConfirmation,
    OnlyExpiresInFlightName,
    TtlStartsAtReply,
    AssumesThreadRan,
    RenameForgotten,
    RenamesStaleName,
    NeverExpires,
}

/// The directory's authoritative state on the leader.
#[derive(Clone, Copy)]
struct LeaderView {
    mode: u32,
    names: [Ino; NAMES],
}

#[derive(Clone, Copy)]
struct Dentry {
    id: u32,
    ino: Ino,
    until: Option<Instant>,
}

/// What a thread does next.
#[derive(Clone, Default)]
enum WalkStep {
    #[default]
    Begin,
    Gate,
    /// The thread is waiting for a GETATTR reply. The value is the simulation step at which it sent the
    /// request.
    Getattr(u32),
    Attr(u32, u32, bool, Vec<UnleasedName>),
    Name,
    /// A pending LOOKUP. If it revalidates a cached dentry, the value is that dentry's ID. Otherwise the
    /// value is `None`, and the thread holds the directory's lock in shared mode.
    Lookup(Option<u32>),
    Entry(Option<u32>, Ino, bool),
    Lock,
    Rename,
    Renamed,
}

#[derive(Clone, Default)]
struct Thread {
    next: WalkStep,
    name: usize,
    renames: bool,
    /// When the thread's current call began. The first value is an index into `truths`, the history of the
    /// directory's states. The second value is the simulation step.
    began: (usize, u32),
    stalled_until: u32,
}

struct KernelSim {
    rng: Rng,
    bug: Option<Bug>,
    start: Instant,
    step: u32,
    truths: Vec<LeaderView>,
    read_leases: HashSet<Ino>,
    times: TtlTracker,
    sweep: Option<UnleasedName>,
    threads: [Thread; THREADS],
    // The state of the simulated kernel.
    dentries: [Option<Dentry>; NAMES],
    mode: u32,
    mode_until: Option<Instant>,
    /// The simulation step of the last invalidation. If a request was sent at or before this step, the kernel
    /// ignores its reply.
    ignores: u32,
    locker: Option<usize>,
    sharers: usize,
    /// Number of lookups that the kernel served from its cache.
    hits: u32,
}

fn key(name: usize) -> OwnedName {
    (DIR, vec![name as u8])
}

fn attr(ino: Ino, mode: u32) -> Attr {
    if ino == DIR { dir_attr(ino, mode) } else { Attr { kind: FileKind::File, ..dir_attr(ino, mode) } }
}

fn dir_attr(ino: Ino, mode: u32) -> Attr {
    Attr::new(ino, FileKind::Dir, mode, Cred { uid: 0, gid: 0 }, Time::default())
}

impl KernelSim {
    fn run(seed: u64, bug: Option<Bug>, cannot_expire: bool) -> Result<u32, String> {
        let mut world = Self {
            rng: Rng::from_seed(seed),
            bug,
            start: Instant::now(),
            step: 0,
            truths: vec![LeaderView { mode: 0, names: [Ino(100), Ino(101)] }],
            read_leases: HashSet::new(),
            times: TtlTracker { cannot_expire, ..TtlTracker::default() },
            sweep: None,
            threads: Default::default(),
            dentries: [None; NAMES],
            mode: 0,
            mode_until: None,
            ignores: 0,
            locker: None,
            sharers: 0,
            hits: 0,
        };
        for step in 1..STEPS {
            world.step = step;
            match world.rng.below(100) {
                0..=1 => world.remote_change(),
                2..=14 => world.read_leases.extend(world.truth().names.into_iter().chain([DIR])),
                15..=29 => world.sweep().map_err(|what| format!("seed {seed}: {what}"))?,
                30 if bug != Some(Bug::NeverExpires) => world.prune(),
                nth => world.step_thread(nth % THREADS).map_err(|what| format!("seed {seed}: {what}"))?,
            }
        }
        Ok(world.hits)
    }

    fn now(&self) -> Instant {
        self.start + STEP * self.step
    }

    fn truth(&self) -> LeaderView {
        *self.truths.last().expect("there is one")
    }

    fn is_valid(&self, until: Option<Instant>) -> bool {
        until.is_some_and(|until| self.now() <= until)
    }

    fn notify(&mut self, inodes: impl IntoIterator<Item = Ino>) {
        if inodes.into_iter().any(|ino| ino == DIR) {
            (self.mode_until, self.ignores) = (None, self.step);
        }
    }

    fn recall(&mut self, ino: Ino) {
        if self.read_leases.remove(&ino) {
            let to_invalidate = self.times.read_lease_ended(self.now(), ino);
            let shuts = self.bug != Some(Bug::GateNotShut);
            self.notify(to_invalidate.into_iter().filter(|&of| of == ino || shuts));
        }
    }

    /// Simulates another mount that changes the mode, replaces a name or writes a file. It cannot act while
    /// this mount holds the directory's lease for a rename.
    fn remote_change(&mut self) {
        if self.threads.iter().any(|thread| matches!(thread.next, WalkStep::Renamed)) {
            return;
        }
        let (mut truth, name) = (self.truth(), self.rng.below(NAMES));
        let what = self.rng.below(3);
        self.recall(if what == 0 { DIR } else { truth.names[name] });
        match what {
            0 => truth.mode += 1,
            1 => truth.names[name] = Ino(1000 + u64::from(self.step)),
            _ => {}
        }
        self.truths.push(truth);
    }

    fn sweep(&mut self) -> Result<(), String> {
        let Some(loose) = self.sweep.take_if(|_| self.locker.is_none() && self.sharers == 0) else {
            return Ok(());
        };
        let dentry = &mut self.dentries[usize::from(loose.name[0])];
        let stays =
            loose.invalidation == Invalidation::Expire || self.bug == Some(Bug::OnlyExpiresInFlightName);
        if self.times.cannot_expire && (stays || loose.ino.is_none()) {
            return Err(format!("a name is removed without a comparison at step {}", self.step));
        }
        *dentry = dentry.filter(|_| stays).map(|old| Dentry { until: None, ..old });
        self.times.end_sweep(DIR, loose, true);
        Ok(())
    }

    fn prune(&mut self) {
        for one in self.times.unconfirmed(self.now()) {
            let next = &self.threads[one.thread as usize - 1].next;
            if !matches!(next, WalkStep::Attr(..) | WalkStep::Entry(..))
                || self.bug == Some(Bug::AssumesThreadRan)
            {
                self.times.confirm(self.now(), one);
            }
        }
        self.times.prune(self.now());
    }

    /// Replies to a simulated thread. The thread may then stall for up to 3 s. In rare cases it stalls for up
    /// to 15 s, and that time is added to the deadlines of all system calls.
    fn answer(&mut self, nth: usize, attr: &Attr) {
        self.times.note_reply(self.now(), nth as u32 + 1, attr, true);
        if self.bug == Some(Bug::TtlStartsAtReply) {
            self.times.note_request(self.now(), nth as u32 + 1);
        }
        if self.rng.below(8) == 0 {
            self.threads[nth].stalled_until = self.step + self.rng.below(300) as u32;
        } else if self.rng.below(200) == 0 {
            let steps = self.rng.below(1500) as u32;
            self.threads[nth].stalled_until = self.step + steps;
            self.threads.iter_mut().for_each(|thread| thread.began.1 += steps);
        }
    }

    fn getattr(&mut self, nth: usize, asked: u32) -> WalkStep {
        let (now, truth) = (self.now(), self.truth());
        let attr = attr(DIR, truth.mode);
        self.answer(nth, &attr);
        let mut has_ttl = self.read_leases.contains(&DIR) && self.times.grant_attr_ttl(&attr);
        let is_shut = self.times.has_unleased(DIR);
        if self.read_leases.contains(&DIR)
            && self.bug
                == Some([Bug::TtlWithoutConfirmation, Bug::TtlDespiteClosedGate][usize::from(is_shut)])
        {
            has_ttl = true;
            self.times.inodes.entry(DIR).and_modify(|inode| inode.has_ttl = true);
        }
        let mut stale = self.times.unleased(now, DIR);
        stale.retain(|loose| loose.ino != Some(truth.names[usize::from(loose.name[0])]));
        WalkStep::Attr(asked, truth.mode, has_ttl, stale)
    }

    /// Whether a path walk must keep waiting because the kernel may still cache one of the `stale` names.
    /// Starts invalidating that name if no invalidation is running.
    fn waits(&mut self, stale: &[UnleasedName]) -> bool {
        let now = if self.bug == Some(Bug::NeverExpires) { self.start } else { self.now() };
        let Some(first) = stale.iter().find(|loose| self.times.is_cached(now, DIR, loose)) else {
            return false;
        };
        if self.sweep.is_none() {
            let found = self.times.unleased(now, DIR).into_iter().find(|loose| loose.name == first.name);
            self.sweep = found.filter(|loose| self.times.begin_sweep(now, DIR, loose));
        }
        true
    }

    fn was_true(&self, nth: usize, what: &str, is: impl Fn(&LeaderView) -> bool) -> Result<(), String> {
        let was = self.truths[self.threads[nth].began.0..].iter().any(is);
        if was { Ok(()) } else { Err(format!("an old {what} at step {}", self.step)) }
    }

    /// Verifies that the kernel did not check permissions against stale mode bits. Returns the thread's next
    /// step.
    fn passed(&self, nth: usize) -> Result<WalkStep, String> {
        self.was_true(nth, "mode", |truth| truth.mode == self.mode)?;
        Ok(match (self.threads[nth].renames, self.locker == Some(nth)) {
            (false, _) => WalkStep::Name,
            (true, false) => WalkStep::Lock,
            (true, true) => WalkStep::Rename,
        })
    }

    /// Simulates a rename that exchanges the two names. If the kernel's cached entry for either name is
    /// stale, the call restarts instead.
    fn rename(&mut self, nth: usize) -> WalkStep {
        let (now, mut truth) = (self.now(), self.truth());
        self.times.note_request(now, nth as u32 + 1);
        self.times.note_dir_change(now, DIR);
        let is_old =
            |name| self.times.unleased_target(now, &key(name)).is_some_and(|ino| ino != truth.names[name]);
        let is_old = (0..NAMES).any(is_old) && self.bug != Some(Bug::RenamesStaleName);
        if (0..NAMES).any(|name| self.times.note_replacement(now, &key(name))) || is_old {
            self.locker = None;
            return WalkStep::Begin;
        }
        truth.names.into_iter().chain([DIR]).for_each(|ino| self.recall(ino));
        truth.names.reverse();
        self.truths.push(truth);
        if self.bug != Some(Bug::RenameForgotten) {
            let to_invalidate =
                [self.times.note_rename(now, &key(0), key(1)), self.times.note_rename(now, &key(1), key(0))];
            self.notify(to_invalidate.into_iter().flatten());
        }
        WalkStep::Renamed
    }

    fn step_thread(&mut self, nth: usize) -> Result<(), String> {
        let (Thread { next, name, began, stalled_until, .. }, now) = (self.threads[nth].clone(), self.now());
        if STEP * self.step.saturating_sub(began.1) > DEADLINE {
            return Err(format!("a call does not end at step {}", self.step));
        }
        let next = match next {
            _ if self.step < stalled_until => return Ok(()),
            WalkStep::Begin => {
                let (name, renames) = (self.rng.below(NAMES), self.rng.below(40) == 0);
                let began = (self.truths.len() - 1, self.step);
                self.threads[nth] = Thread { name, renames, began, ..Thread::default() };
                WalkStep::Gate
            }
            WalkStep::Gate if self.is_valid(self.mode_until) => self.passed(nth)?,
            WalkStep::Gate => WalkStep::Getattr(self.step),
            WalkStep::Getattr(asked) => self.getattr(nth, asked),
            WalkStep::Attr(.., ref stale) if self.waits(stale) => return Ok(()),
            WalkStep::Attr(asked, mode, has_ttl, _) => {
                if asked > self.ignores && mode >= self.mode {
                    (self.mode, self.mode_until) = (mode, has_ttl.then_some(now + TTL_MAX));
                }
                self.passed(nth)?
            }
            WalkStep::Name => match self.dentries[name] {
                Some(dentry) if self.is_valid(dentry.until) => {
                    self.was_true(nth, "name", |truth| truth.names[name] == dentry.ino)?;
                    self.hits += 1;
                    WalkStep::Begin
                }
                Some(dentry) => WalkStep::Lookup(Some(dentry.id)),
                None if self.locker.is_some() || self.sharers > 0 => return Ok(()),
                None => {
                    self.sharers += 1;
                    WalkStep::Lookup(None)
                }
            },
            WalkStep::Lookup(id) => {
                let ino = self.truth().names[name];
                self.answer(nth, &if self.times.cannot_expire { dir_attr(ino, 0) } else { attr(ino, 0) });
                let gets = self.read_leases.contains(&ino)
                    && self.times.grant_entry_ttl(now, nth as u32 + 1, key(name), ino);
                WalkStep::Entry(id, ino, gets)
            }
            WalkStep::Entry(None, ino, has_ttl) => {
                self.dentries[name] =
                    Some(Dentry { id: self.step, ino, until: has_ttl.then_some(now + TTL_MAX) });
                self.sharers -= 1;
                WalkStep::Begin
            }
            WalkStep::Entry(id, ino, has_ttl) => {
                for dentry in self.dentries.iter_mut().filter(|dentry| dentry.map(|it| it.id) == id) {
                    let until = has_ttl.then_some(now + TTL_MAX);
                    *dentry = dentry.filter(|it| it.ino == ino).map(|it| Dentry { until, ..it });
                }
                WalkStep::Begin
            }
            WalkStep::Lock if self.locker.is_some() || self.sharers > 0 => return Ok(()),
            WalkStep::Lock => {
                self.locker = Some(nth);
                WalkStep::Gate
            }
            WalkStep::Rename => self.rename(nth),
            WalkStep::Renamed => {
                self.dentries.reverse();
                self.locker = None;
                WalkStep::Begin
            }
        };
        self.threads[nth].next = next;
        Ok(())
    }
}

/// Returns the number of seeds to simulate, which `KOS_SEEDS` overrides.
fn seeds() -> u64 {
    std::env::var("KOS_SEEDS").map_or(1000, |seeds| seeds.parse().expect("a number"))
}

#[test]
fn no_seed_shows_stale_data_or_hangs() {
    for cannot_expire in [false, true] {
        let hits: Result<Vec<u32>, String> =
            (0..seeds()).map(|seed| KernelSim::run(seed, None, cannot_expire)).collect();
        let hits: u64 = hits.expect("nothing wrong").into_iter().map(u64::from).sum();
        assert!(hits > 20 * seeds(), "the kernel answered only {hits} names");
    }
}

#[test]
fn injected_bugs_are_detected() {
    let bugs = [
        (Bug::GateNotShut, "old name"),
        (Bug::TtlDespiteClosedGate, "old name"),
        (Bug::TtlWithoutConfirmation, "old mode"),
        (Bug::OnlyExpiresInFlightName, "old name"),
        (Bug::TtlStartsAtReply, "old"),
        (Bug::AssumesThreadRan, "old"),
        (Bug::RenameForgotten, "old name"),
        (Bug::RenamesStaleName, "old name"),
        (Bug::NeverExpires, "does not end"),
    ];
    for (bug, what) in bugs {
        let found = (0..1000)
            .filter_map(|seed| KernelSim::run(seed, Some(bug), false).err())
            .find(|found| found.contains(what));
        println!("{bug:?}: {found:?}");
        assert!(found.is_some(), "{bug:?}");
    }
}

#[test]
fn records_are_bounded_and_pruned() {
    let (mut times, now) = (TtlTracker::default(), Instant::now());
    for nth in 1..=ENTRIES_MAX as u32 + 9 {
        let ino = Ino(100 + u64::from(nth));
        (0..3).for_each(|_| times.note_reply(now, nth, &attr(ino, 0), true));
        let gets = times.grant_entry_ttl(now, nth, (DIR, nth.to_le_bytes().into()), ino);
        assert_eq!(gets, nth as usize <= ENTRIES_MAX);
    }
    assert!(times.inodes.len() <= ENTRIES_MAX && times.threads.len() <= ENTRIES_MAX);
    assert_eq!(times.read_lease_ended(now, TREE), []);
    let later = now + INSPECT_AFTER;
    times.unconfirmed(later).into_iter().for_each(|one| times.confirm(later, one));
    times.prune(later + 2 * TTL_MAX);
    assert!(times.threads.is_empty() && times.names.is_empty() && times.names_of.is_empty());
    assert!(!times.has_unleased(DIR));
}

#[test]
fn directory_that_programs_have_left_is_cacheable_unless_a_walk_had_to_wait() {
    let (mut times, now) = (TtlTracker::default(), Instant::now());
    for is_contended in [false, true] {
        times.note_dir_change(now, DIR);
        assert!(times.is_busy(now, DIR));
        (0..CHANGES_ELSEWHERE).for_each(|_| times.note_dir_change(now, Ino(91)));
        assert_eq!(times.is_busy(now, DIR), is_contended);
        times.note_blocked_walk(DIR);
    }
    assert!(!times.is_busy(now + QUIET, DIR));
}

/// Returns the tracker of a kernel without `EXPIRE_ONLY` that caches `count` subdirectories whose leases have ended.
fn with_unleased_dirs(now: Instant, count: usize) -> TtlTracker {
    let mut times = TtlTracker { cannot_expire: true, ..TtlTracker::default() };
    for name in 0..count {
        let ino = Ino(100 + name as u64);
        (0..3).for_each(|_| times.note_reply(now, 1, &dir_attr(ino, 0), true));
        assert!(times.grant_entry_ttl(now, 1, key(name), ino));
        times.note_request(now, 1);
        assert_eq!(times.read_lease_ended(now, ino), []);
    }
    times
}

#[test]
fn kernel_that_cannot_expire_caches_only_directories_and_compares_them_all() {
    let now = Instant::now();
    let mut times = with_unleased_dirs(now, 2 * COMPARED_MAX);
    let unleased = times.unleased(now, DIR);
    assert_eq!(unleased.len(), 2 * COMPARED_MAX);
    assert!(unleased.iter().all(|name| name.ino.is_some() && name.invalidation == Invalidation::Remove));
    (0..3).for_each(|_| times.note_reply(now, 1, &attr(Ino(999), 0), true));
    assert!(!times.grant_entry_ttl(now, 1, key(99), Ino(999)));
}

#[test]
fn name_that_may_have_been_replaced_is_never_removed() {
    let now = Instant::now();
    let mut times = with_unleased_dirs(now, 2);
    let compared = times.unleased(now, DIR);
    assert!(!times.note_replacement(now, &key(0)));
    assert_eq!(times.note_entry(now, (DIR, &key(1).1), &dir_attr(Ino(999), 0)), []);
    let current = times.unleased(now, DIR);
    assert!(current.iter().all(|name| name.invalidation == Invalidation::Wait));
    assert!(compared.iter().chain(&current).all(|name| !times.begin_sweep(now, DIR, name)));
}

#[test]
fn pending_removal_refuses_a_replacement_even_after_the_ttl() {
    let now = Instant::now();
    let mut times = with_unleased_dirs(now, 1);
    let name = times.unleased(now, DIR).remove(0);
    assert!(times.begin_sweep(now + TTL_MAX, DIR, &name));
    assert!(times.is_cached(now + 2 * TTL_MAX, DIR, &name), "path walks wait for the removal");
    let later = now + 9 * TTL_MAX;
    times.prune(later);
    assert!(!times.is_cached(later, DIR, &name), "a walk that holds the directory's lock must continue");
    assert!(times.note_replacement(later, &key(0)));
    assert!(times.is_cached(later, DIR, &name), "the repeated call waits");
    times.end_sweep(DIR, name, true);
    assert!(!times.note_replacement(later, &key(0)));
}
