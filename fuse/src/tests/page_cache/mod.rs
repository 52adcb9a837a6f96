//! Runs real mounts, their lease clients and a lease server over a model of the kernel's page locks.
//!
//! A seed chooses the kernels, the programs' calls, the outages and the delays. The threads are real, so a seed repeats
//! a failure often but not always. A test fails if anything hangs, a call fails without cause, or a read is stale.

mod cases;
mod descriptor;
mod kernel;
mod link;
mod programs;

use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_core::lease::MountLeaseState;
use kos_lease::LeaseClient;
use kos_types::lease::Leases;
use kos_types::{Ino, SetAttr, SetSize};

use self::descriptor::Descriptor;
use self::kernel::{Kernel, Notifier, Release};
use self::link::{LIMITS, Leader, MountFabric};
use self::programs::{Program, SIZE_MIN, Slot};
use super::{Rng, arena, create};
use crate::backend::requests::RequestHandler;
use crate::fs::{CacheThreads, Fs, KernelCaches, MountCache};

/// Anything that takes longer counts as a hang.
const DEADLINE: Duration = Duration::from_secs(20);
const PROGRAMS_PER_MOUNT: usize = 3;

fn eventually(what: &str, is_true: impl Fn() -> bool) {
    let started = Instant::now();
    while !is_true() {
        assert!(started.elapsed() < 2 * DEADLINE, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(1));
    }
}

/// The fields are dropped in the order in which a real mount stops.
struct Mount {
    _threads: CacheThreads,
    _client: Arc<LeaseClient>,
    cache: Arc<MountCache<MountFabric>>,
    kernel: Arc<Kernel>,
    fabric: Arc<MountFabric>,
}

impl Mount {
    fn start(leader: &Arc<Leader>, release: Release, delays: Rng) -> Self {
        let maps_direct = release != Release::Old;
        let fabric = MountFabric::connect(leader);
        let mut fs = Fs::new(Arc::clone(&fabric), Vec::new(), arena());
        fs.is_client_mount = true;
        fs.maps_direct.store(maps_direct, Ordering::Relaxed);
        fs.direct_writes.store(maps_direct, Ordering::Relaxed);
        let fs = Arc::new(fs);
        let handler = RequestHandler::new(Arc::clone(&fs), |request| panic!("request {request} hung"), || ());
        let kernel = Kernel::new(handler, release, delays);
        let caches =
            Arc::new(KernelCaches { fs: Arc::clone(&fs), kernel: Arc::new(Notifier(Arc::clone(&kernel))) });
        let cache = Arc::new(MountCache { fs: Arc::clone(&fs), caches: Arc::clone(&caches) });
        let client = LeaseClient::start(
            MountLeaseState::new(LIMITS),
            Arc::<MountCache<_>>::clone(&cache),
            Arc::<MountFabric>::clone(&fabric),
        );
        let client = Arc::new(client.expect("a lease client"));
        fabric.set_client(&client);
        fs.leases.set_client(&(Arc::clone(&client) as Arc<dyn Leases>));
        eventually("the mount has a session", || fs.arena.is_session_valid());
        Self {
            _threads: CacheThreads::start(&caches).expect("threads"),
            _client: client,
            cache,
            kernel,
            fabric,
        }
    }

    fn open(&self, ino: Ino, flags: i32) -> Descriptor {
        Descriptor::open(&self.kernel, ino, flags).expect("open")
    }

    /// Cuts the mount off, and waits until its programs can read nothing that other mounts could outdate.
    fn cut(&self, files: &[Ino]) {
        eventually("the mount has a session", || self.kernel.handler.fs.arena.is_session_valid());
        self.fabric.cut();
        files.iter().for_each(|&ino| self.await_dropped_pages(ino));
    }

    fn await_dropped_pages(&self, ino: Ino) {
        self.kernel.wait(ino, "dropping the pages after the session's expiry", |file| {
            let is_being_written = |index: u64| {
                file.writing.start <= index * self.kernel.page_bytes
                    && (index + 1) * self.kernel.page_bytes <= file.writing.end
            };
            let mut readable = file.pages.iter().filter(|(_, page)| page.data.is_some());
            // A modified page cannot be dropped while a truncation blocks its write-back.
            let is_stuck = file.is_truncating && file.pages.values().any(|page| page.dirty.is_some());
            (file.descriptors == 0 || is_stuck || readable.all(|(&index, _)| is_being_written(index)))
                .then_some(())
        });
    }
}

struct Cluster {
    /// Stopping a mount that hangs would hang too, so only [`Self::stop`] drops the mounts.
    mounts: ManuallyDrop<Vec<Mount>>,
    leader: Arc<Leader>,
    files: Vec<Ino>,
}

impl Cluster {
    /// Starts a mount for each of the `kernels`.
    fn start(kernels: &[Release], files: usize, rng: &mut Rng) -> Self {
        let leader = Leader::start();
        let mounts: Vec<_> =
            kernels.iter().map(|&release| Mount::start(&leader, release, rng.split())).collect();
        let fs = &mounts[0].kernel.handler.fs;
        let files: Vec<_> = (0..files).map(|nth| create(fs, &format!("file-{nth}"))).collect();
        for &ino in &files {
            let size = Some(SetSize { size: SIZE_MIN });
            fs.set_attr(ino, SetAttr { size, ..SetAttr::default() }).expect("a sparse file");
            mounts[1..].iter().for_each(|mount| mount.kernel.handler.fs.looked_up(ino));
        }
        Self { mounts: ManuallyDrop::new(mounts), leader, files }
    }

    fn stop(self) {
        drop(ManuallyDrop::into_inner(self.mounts));
    }
}

/// Repeats `act` on a new thread until `stops` is set.
fn repeat(stops: &Arc<AtomicBool>, mut act: impl FnMut() + Send + 'static) -> JoinHandle<()> {
    let stops = Arc::clone(stops);
    thread::spawn(move || {
        while !stops.load(Ordering::SeqCst) {
            act();
        }
    })
}

/// Gives the first mount an outage, which usually ends with a fence.
fn cause_outage(cluster: &Cluster, events: &AtomicU64, rng: &mut Rng) {
    let mount = &cluster.mounts[0];
    events.fetch_add(1, Ordering::SeqCst);
    mount.cut(&cluster.files);
    if rng.below(3) == 0 {
        mount.fabric.reconnect();
    } else {
        mount.fabric.fence();
        thread::sleep(Duration::from_millis(rng.below(20) as u64));
        mount.fabric.return_after_fence();
    }
    events.fetch_add(1, Ordering::SeqCst);
}

fn run_round(rng: &mut Rng) {
    let kernels: Vec<_> = (0..2 + rng.below(2))
        .map(|_| [Release::Old, Release::MapsDirect, Release::LargeFolios][rng.below(3)])
        .collect();
    let (files, has_outages, has_flushes, writes) =
        (1 + rng.below(2), rng.below(2) == 0, rng.below(2) == 0, rng.below(4));
    let (writes_mapped, writes_plain) = (writes != 0, writes != 1);
    eprintln!(
        "kernels {kernels:?}, {files} files, outages {has_outages}, flushes {has_flushes}, \
         mapped writes {writes_mapped}, plain writes {writes_plain}"
    );
    let cluster = Cluster::start(&kernels, files, rng);
    let programs = kernels.len() * PROGRAMS_PER_MOUNT;
    let slots: Arc<[Slot]> = cluster.files.iter().flat_map(|&ino| Slot::divide(ino, programs, rng)).collect();
    let (stops, outages, uses) =
        (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
    let mut threads = Vec::new();
    for number in 0..programs {
        let mount = number / PROGRAMS_PER_MOUNT;
        let mut program = Program {
            number,
            kernel: Arc::clone(&cluster.mounts[mount].kernel),
            slots: Arc::clone(&slots),
            outages: (has_outages && mount == 0).then(|| Arc::clone(&outages)),
            writes_mapped,
            writes_plain,
            rng: rng.split(),
        };
        let uses = Arc::clone(&uses);
        threads.push(repeat(&stops, move || {
            program.use_a_file();
            uses.fetch_add(1, Ordering::SeqCst);
        }));
    }
    let leader = Arc::clone(&cluster.leader);
    let flush = move || {
        leader.leases.recall_all(false, DEADLINE).expect("all mounts flush");
        thread::sleep(Duration::from_millis(5));
    };
    threads.extend(has_flushes.then(|| repeat(&stops, flush)));
    let has_failed = || threads.iter().any(JoinHandle::is_finished);
    for _ in 0..5 {
        let goal = uses.load(Ordering::SeqCst) + 8;
        eventually("the programs make progress", || uses.load(Ordering::SeqCst) >= goal || has_failed());
        if has_outages && !has_failed() {
            cause_outage(&cluster, &outages, rng);
        }
    }
    stops.store(true, Ordering::SeqCst);
    threads.into_iter().for_each(|thread| thread.join().expect("a program succeeds"));
    for (mount, slot) in cluster.mounts.iter().flat_map(|mount| slots.iter().map(move |slot| (mount, slot))) {
        // This open may report writes that the mount has discarded.
        let open = || Descriptor::open(&mount.kernel, slot.ino, libc::O_RDONLY);
        let file = open().or_else(|errno| if has_outages { open() } else { Err(errno) }).expect("open");
        slot.check(|| file.load(slot.bytes.clone(), 1), || false);
        file.close().expect("close");
    }
    cluster.stop();
}

/// `KOS_ROUNDS` sets the length of the run.
#[test]
fn random_programs_neither_hang_nor_read_stale_data() {
    let mut rng = Rng::seeded(108);
    let rounds =
        std::env::var("KOS_ROUNDS").map_or(24, |rounds| rounds.parse().expect("KOS_ROUNDS: a number"));
    (0..rounds).for_each(|_| run_round(&mut rng.split()));
}
