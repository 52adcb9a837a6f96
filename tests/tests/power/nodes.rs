//! Tests of power cuts on storage nodes, at every step from receiving a shard to freeing it. Data
//! acknowledged by fsync must be readable during and after the outage, and missing shards must be rebuilt.
//!
//! Each of the three nodes holds two shards of a 4+2 stripe. After a cut, the tests stop a different node, so
//! that reads need every shard on the node that lost power.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use kos_rpc::{Authority, Cluster, Member};
use kos_store::fault;
use kos_tests::power::{Cut, Disk, PowerFs};
use kos_tests::{Rng, faulty_daemon, seed, wait_for};
use kos_types::NodeId;
use tempfile::TempDir;

use crate::load::{Kind, Worker};
use crate::{DISK_BYTES, Machine, ON, cuts, walk, workers};

/// Number of files that are written and synced before a cut. Each file is a separate stripe.
const FILES: u64 = 3;

/// A storage node other than the leader, on its own simulated disk.
struct Store {
    id: u16,
    addr: SocketAddr,
    child: Option<Child>,
    // Declared before `root`, so that the disk is unmounted before its directory is deleted.
    power: PowerFs,
    root: TempDir,
}

impl Store {
    fn new(id: u16) -> Self {
        let root = tempfile::Builder::new().prefix("kos-store").tempdir().expect("temporary directory");
        // Listen on 127.0.0.2. Outgoing connections use 127.0.0.1, so none can take the port while the node
        // is down.
        let port = TcpListener::bind("127.0.0.2:0").expect("a port");
        let state = root.path().join("state");
        fs::create_dir(&state).expect("state directory");
        let power = PowerFs::mount(&state, Disk::new(DISK_BYTES));
        Self { id, addr: port.local_addr().expect("an address"), child: None, power, root }
    }

    fn state(&self) -> PathBuf {
        self.root.path().join("state")
    }

    fn log(&self) -> PathBuf {
        self.root.path().join("log.txt")
    }

    /// Starts the node with `KOS_FAULTS` set to `faults`, and waits until it accepts connections.
    fn start(&mut self, faults: &str) {
        let log = File::options().create(true).append(true).open(self.log()).expect("log file");
        let mut command = Command::new(faulty_daemon());
        command.arg("--store").arg("--state").arg(self.state()).arg("--listen").arg(self.addr.to_string());
        command.env("KOS_FAULTS", faults).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.child = Some(command.spawn().expect("fabricd"));
        wait_for("a node", || {
            let ended = self.child.as_mut().and_then(|child| child.try_wait().expect("child"));
            assert_eq!(ended, None, "node {} does not start", self.id);
            TcpStream::connect(self.addr).is_ok()
        });
    }

    /// Returns the sum of `of` over the node's segment files.
    fn segments(&self, of: fn(&Metadata) -> u64) -> u64 {
        let places = fs::read_dir(self.state().join("shards")).expect("shard directories");
        let files = places
            .flat_map(|place| fs::read_dir(place.expect("shard directory").path()).expect("shard directory"));
        let segments = files.map(|file| file.expect("file").path());
        let segments = segments.filter(|path| path.extension().is_some_and(|e| e == "kos"));
        // An empty segment may be deleted concurrently.
        segments.filter_map(|path| path.metadata().ok()).map(|file| of(&file)).sum()
    }

    /// Returns the bytes appended to the node's segments, including shards that were later freed.
    fn appended(&self) -> u64 {
        self.segments(Metadata::len)
    }

    fn has_ended(&mut self) -> bool {
        self.child.as_mut().is_none_or(|child| child.try_wait().expect("child").is_some())
    }

    /// Kills the node with SIGKILL if it is still running.
    fn end(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().and_then(|()| child.wait()).expect("kill");
        }
    }

    fn power_off(&mut self) -> Disk {
        let off = self.power.cut_power();
        self.end();
        off
    }

    fn power_on(&mut self, off: &Disk, cut: Cut, rng: &mut Rng) {
        self.power.restart(off, cut, rng);
        self.start("");
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.end();
        if thread::panicking() {
            eprintln!("the log of node {}:\n{}", self.id, fs::read_to_string(self.log()).unwrap_or_default());
        }
    }
}

/// The point at which a storage node's power is cut.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// After an fsync has returned.
    Acked,
    /// After an fsync during which the node was killed and restarted, between receiving a shard and syncing
    /// it.
    Restarted,
    /// After an fsync during which the node lost power, between receiving a shard and syncing it.
    Between,
    /// At the named failpoint, on the given hit or up to three hits later.
    At(&'static str, u64),
}

const STEPS: [Step; 10] = [
    Step::Acked,
    Step::Restarted,
    Step::Between,
    Step::At(fault::APPEND, 1),
    // The shard is appended to a segment but not yet indexed.
    Step::At(fault::TABLES_WRITE, 1),
    // The shard is indexed but not yet synced.
    Step::At(fault::TABLES_WRITTEN, 1),
    // Skip six hits, because startup may sync each of the six shard directories.
    Step::At(fault::PLACE_SYNC, 7),
    // The shard directory is synced, but the shard index is not.
    Step::At(fault::LOG_SYNC, 1),
    Step::At(fault::KEPT, 1),
    Step::At(fault::FREE, 1),
];

/// A three-node cluster: the leader, the storage node whose power is cut (node 2), and another storage node
/// (node 3).
struct Nodes {
    first: Machine,
    node: Store,
    other: Store,
    /// The numbers of the test files whose fsync has succeeded.
    acked: Vec<u64>,
    next: u64,
    rng: Rng,
}

/// Returns the expected contents of the test file with the given number.
fn data(number: u64) -> Vec<u8> {
    Rng::new(number).bytes(100_000 + number as usize % 7 * 10_000)
}

impl Nodes {
    fn start(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut first = Machine::unstarted(0);
        first.daemon.program = faulty_daemon();
        let state = first.daemon.state();
        let authority = Authority::of(&state).expect("an authority");
        authority.admit(NodeId::FIRST, &state).expect("a certificate");
        let stores = [2, 3].map(|id| {
            let store = Store::new(id);
            authority.admit(NodeId(id), &store.state()).expect("a certificate");
            store
        });
        let members = stores.iter().map(|store| Member { id: store.id, addr: store.addr, state: None });
        Cluster { members: members.collect(), ..Cluster::default() }.write(&state).expect("writes");
        let [node, other] = stores;
        let mut nodes = Self { first, node, other, acked: Vec::new(), next: 0, rng: Rng::new(rng.next()) };
        // Make the setup files durable by cycling the power without losing anything.
        for power in [&mut nodes.first.power, &mut nodes.node.power, &mut nodes.other.power] {
            let off = power.cut_power();
            power.restart(&off, Cut::Everything, &mut rng);
        }
        nodes.node.start("");
        nodes.other.start("");
        nodes.first.daemon.spawn();
        nodes.is_whole();
        nodes
    }

    fn health(&self) -> String {
        fs::read_to_string(self.first.daemon.mount().join("sys/health")).expect("health")
    }

    /// Waits until all nodes are reachable and no shard is missing.
    fn is_whole(&self) {
        wait_for("good health", || self.health() == "ok\n");
    }

    /// Waits until the leader reports exactly the listed nodes as unreachable.
    fn are_away(&self, nodes: &str) {
        let away = format!("no answer from node {nodes}: ");
        wait_for("the report", || self.health().contains(&away));
    }

    /// Waits until both storage nodes have freed all their shards.
    fn are_empty(&self) {
        let taken = || [&self.node, &self.other].map(|store| store.segments(|file| file.blocks()));
        wait_for("all to be freed", || taken() == [0, 0]);
    }

    /// Kills node 2 and restarts it with `KOS_FAULTS` set to `faults`.
    fn restart(&mut self, faults: &str) {
        self.node.end();
        self.are_away("2");
        self.node.start(faults);
        // The injected fault can fire before the cluster is healthy: a returning node frees its surplus shards.
        wait_for("good health", || !faults.is_empty() && self.node.has_ended() || self.health() == "ok\n");
    }

    /// Cuts and restores the power of node 2, and waits until the cluster is healthy.
    fn blink(&mut self, cut: Cut) {
        let off = self.node.power_off();
        self.are_away("2");
        self.node.power_on(&off, cut, &mut self.rng);
        self.is_whole();
    }

    fn path(&self, number: u64) -> PathBuf {
        self.first.daemon.mem().join(number.to_string())
    }

    /// Writes and fsyncs the next test file, and records it as acknowledged.
    fn write(&mut self) -> io::Result<()> {
        let number = self.next;
        self.next += 1;
        let mut file = File::create(self.path(number))?;
        file.write_all(&data(number))?;
        file.sync_all()?;
        self.acked.push(number);
        Ok(())
    }

    /// Reads a test file with `O_DIRECT`, bypassing the page cache.
    fn read(&self, number: u64) -> io::Result<Vec<u8>> {
        let mut found = Vec::new();
        let mut file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(self.path(number))?;
        file.read_to_end(&mut found).map(|_| found)
    }

    /// Checks that the given test files have their expected contents.
    fn check(&self, files: &[u64]) -> Result<(), String> {
        for &number in files {
            match self.read(number) {
                Ok(found) if found == data(number) => {}
                Ok(_) => return Err(format!("file {number}: not what was written")),
                Err(e) => return Err(format!("file {number}: {e}; {}", self.health())),
            }
        }
        Ok(())
    }

    /// Writes a file while node 3's stalled disk holds up the fsync, and calls `disturb` once node 2 has
    /// received its shards.
    fn write_slowly(&mut self, disturb: impl FnOnce(&mut Self)) {
        let number = self.next;
        let (path, before) = (self.path(number), self.node.appended());
        let hang = self.other.power.hang_dir("shards");
        thread::scope(|scope| {
            let written = scope.spawn(move || {
                let mut file = File::create(path)?;
                file.write_all(&data(number))?;
                file.sync_all()
            });
            wait_for("shards", || self.node.appended() >= before + data(number).len() as u64 / 2);
            // Give node 2 time to acknowledge the shards, even on a busy machine.
            thread::sleep(Duration::from_millis(400));
            disturb(self);
            drop(hang);
            written.join().expect("no panic").expect("fsync survives a node failure");
        });
        self.next += 1;
        self.acked.push(number);
    }

    /// Drives node 2 to the point that `step` describes.
    fn reach(&mut self, step: Step, cut: Cut) {
        match step {
            Step::Acked => (0..FILES).for_each(|_| self.write().expect("writes")),
            Step::Restarted => self.write_slowly(|nodes| nodes.restart("")),
            Step::Between => self.write_slowly(|nodes| nodes.blink(cut)),
            Step::At(point, first) => {
                let pass = first + self.rng.below(4);
                self.restart(&format!("{point}=abort@{pass}"));
                if point == fault::FREE {
                    // Node 2 has two shards of each file, so deleting two files hits the failpoint four
                    // times.
                    let some: Vec<u64> = self.acked.drain(..2).collect();
                    some.iter().for_each(|&number| fs::remove_file(self.path(number)).expect("unlink"));
                }
                wait_for("the fault", || {
                    if point != fault::FREE {
                        self.write().expect("fsync survives a node failure");
                    }
                    self.node.has_ended()
                });
            }
        }
    }

    /// Cuts and restores the power of node 2 at `step`, and verifies the files. The error describes any loss.
    fn round(&mut self, step: Step, cut: Cut) -> Result<(), String> {
        let mut sure = self.acked.clone();
        self.reach(step, cut);
        if !self.node.has_ended() {
            self.is_whole();
            sure.clone_from(&self.acked);
        }
        sure.retain(|number| self.acked.contains(number));
        self.lose_power(cut, &sure)
    }

    /// Cuts and restores the power of node 2 now. The files in `sure` had all their shards, so they must then
    /// be readable without node 3.
    fn lose_power(&mut self, cut: Cut, sure: &[u64]) -> Result<(), String> {
        let off = self.node.power_off();
        self.check(&self.acked).map_err(|e| format!("while it is away: {e}"))?;
        self.other.end();
        self.are_away("2, 3");
        self.node.power_on(&off, cut, &mut self.rng);
        self.are_away("3");
        self.check(sure).map_err(|e| format!("with what it has: {e}"))?;
        self.other.start("");
        self.is_whole();
        Ok(())
    }
}

#[test]
fn a_node_that_loses_its_power_loses_nothing_acked() {
    let seed = seed();
    thread::scope(|scope| {
        for (nth, cut) in (0..).zip([Cut::Nothing, Cut::Everything, Cut::Prefix, Cut::Pieces]) {
            scope.spawn(move || {
                let mut nodes = Nodes::start(seed + nth);
                for step in (0..cuts().div_ceil(10)).flat_map(|_| STEPS) {
                    nodes.round(step, cut).unwrap_or_else(|e| panic!("{step:?}, {cut:?}: {e}"));
                }
                wait_for("the status", || nodes.first.is(0).is_ok());
                nodes.acked.iter().for_each(|&number| fs::remove_file(nodes.path(number)).expect("unlink"));
                nodes.are_empty();
                nodes.first.daemon.stop();
            });
        }
    });
}

#[test]
fn a_node_without_fsync_fails_this_test() {
    let mut nodes = Nodes::start(seed());
    nodes.restart("no-fsync");
    nodes.write().expect("writes");
    nodes.is_whole();
    let lost = nodes.lose_power(Cut::Nothing, &nodes.acked.clone());
    println!("lost: {}", lost.expect_err("a loss is seen"));
}

#[test]
fn nothing_acked_is_lost_when_all_nodes_lose_their_power() {
    let mut nodes = Nodes::start(seed());
    let mut rng = Rng::new(nodes.rng.next());
    let mut workers = workers(&nodes.first, &[Kind::Overwrite, Kind::Append, Kind::Names], &mut rng);
    nodes.first.daemon.stop();
    // The last round has no failpoint, and cuts the power while all nodes are running.
    for point in [fault::SETTLED, fault::TABLES_WRITTEN, fault::LOG_SYNC, ""] {
        let faults =
            if point.is_empty() { String::new() } else { format!("{point}=abort@{}", 50 + rng.below(20)) };
        nodes.first.daemon.env = vec![("KOS_FAULTS".into(), faults)];
        nodes.first.daemon.spawn();
        let offs = thread::scope(|scope| {
            for worker in &mut workers {
                scope.spawn(|| worker.run(&ON));
            }
            if point.is_empty() {
                thread::sleep(Duration::from_millis(500));
            } else {
                wait_for("the fault", || nodes.first.daemon.has_ended());
            }
            (nodes.first.power_off(), nodes.node.power_off(), nodes.other.power_off())
        });
        nodes.first.daemon.env.clear();
        let cuts = [(); 3].map(|()| Cut::choose(&mut rng));
        nodes.node.power_on(&offs.1, cuts[1], &mut rng);
        nodes.other.power_on(&offs.2, cuts[2], &mut rng);
        nodes.first.power_on(&offs.0, cuts[0], &mut rng).expect("the leader restarts");
        let all =
            workers.iter_mut().try_for_each(Worker::check).and_then(|()| walk(&nodes.first.daemon.mem()));
        all.unwrap_or_else(|e| panic!("{point}, {cuts:?}: {e}"));
        nodes.is_whole();
        nodes.first.daemon.stop();
    }
    assert!(workers.iter().all(|worker| worker.acks() > 0), "every program got an answer");
}

#[test]
fn a_stripe_that_was_lost_with_its_number_does_not_come_back() {
    let mut nodes = Nodes::start(seed());
    let (path, before) = (nodes.path(0), nodes.node.appended());
    let hang = nodes.first.power.hang_syncs("meta");
    let off = thread::scope(|scope| {
        scope.spawn(move || {
            let written = File::create(path).and_then(|mut file| {
                file.write_all(&data(7))?;
                file.sync_all()
            });
            written.expect_err("the power went");
        });
        wait_for("shards", || nodes.node.appended() >= before + data(7).len() as u64 / 2);
        thread::sleep(Duration::from_millis(500));
        let off = nodes.first.power.cut_power();
        drop(hang);
        nodes.first.daemon.kill();
        off
    });
    nodes.first.power_on(&off, Cut::Nothing, &mut nodes.rng).expect("the leader restarts");
    nodes.is_whole();
    nodes.write_slowly(|nodes| nodes.blink(Cut::Nothing));
    nodes.is_whole();
    nodes.lose_power(Cut::Nothing, &nodes.acked.clone()).expect("what was written last");
}

#[test]
fn what_a_node_kept_while_others_repaired_it_is_freed() {
    let mut nodes = Nodes::start(seed());
    // With the default code, the stripe would be written again as 2+2 and lack nothing.
    rustix::fs::setxattr(nodes.first.daemon.mem(), "user.kos.ec", b"2+1", rustix::fs::XattrFlags::empty())
        .expect("a code");
    nodes.write_slowly(|nodes| {
        nodes.node.end();
        nodes.are_away("2");
    });
    // Stall the repair of node 2's shard, so that the repair is still in progress when node 2 returns.
    let hang = nodes.first.power.hang_syncs("shards");
    wait_for("the repair", || nodes.health().contains("1 stripes lack shards"));
    thread::sleep(Duration::from_secs(1));
    nodes.node.start("");
    thread::sleep(Duration::from_secs(2));
    drop(hang);
    nodes.is_whole();
    nodes.acked.iter().for_each(|&number| fs::remove_file(nodes.path(number)).expect("unlink"));
    nodes.are_empty();
}
