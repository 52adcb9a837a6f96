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

use kos_rpc::{CertificateAuthority, MemberEntry, MemberList};
use kos_store::fault;
use kos_tests::power::{PowerCut, PowerFs, SimulatedDisk};
use kos_tests::{Rng, faulty_daemon, own_loopback_ip, seed, wait_for};
use kos_types::NodeId;
use tempfile::TempDir;

use crate::load::{AccessPattern, FileWorkload};
use crate::{DISK_BYTES, NEVER_STOP, PowerCutNode, cuts, walk, workers};

/// Number of files that are written and synced before a cut. Each file is a separate stripe.
const FILES: u64 = 3;

/// A storage node other than the leader, on its own simulated disk.
struct StorageNode {
    id: u16,
    addr: SocketAddr,
    child: Option<Child>,
    // Declared before `root`, so that the disk is unmounted before its directory is deleted.
    power: PowerFs,
    root: TempDir,
}

impl StorageNode {
    fn new(id: u16) -> Self {
        let root = tempfile::Builder::new().prefix("kos-store").tempdir().expect("temporary directory");
        let port = TcpListener::bind((own_loopback_ip(), 0)).expect("a port");
        let state = root.path().join("state");
        fs::create_dir(&state).expect("state directory");
        let power = PowerFs::mount(&state, SimulatedDisk::new(DISK_BYTES));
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

    /// Adds up a value over this node's segments (the files that store shards). The function `of` extracts
    /// the value from each file's stat result.
    fn segments(&self, of: fn(&Metadata) -> u64) -> u64 {
        let shard_dirs = fs::read_dir(self.state().join("shards")).expect("shard directories");
        let files = shard_dirs.flat_map(|shard_dir| {
            fs::read_dir(shard_dir.expect("shard directory").path()).expect("shard directory")
        });
        let segments = files.map(|file| file.expect("file").path());
        let segments = segments.filter(|path| path.extension().is_some_and(|e| e == "kos"));
        // Skip files whose stat fails, because the node may delete an empty segment file at any time.
        segments.filter_map(|path| path.metadata().ok()).map(|file| of(&file)).sum()
    }

    /// Returns the bytes appended to the node's segments, including shards that were later freed.
    fn appended(&self) -> u64 {
        self.segments(Metadata::len)
    }

    fn has_exited(&mut self) -> bool {
        self.child.as_mut().is_none_or(|child| child.try_wait().expect("child").is_some())
    }

    /// Kills the node with SIGKILL if it is still running.
    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().and_then(|()| child.wait()).expect("kill");
        }
    }

    fn power_off(&mut self) -> SimulatedDisk {
        let off = self.power.cut_power();
        self.kill();
        off
    }

    fn power_on(&mut self, off: &SimulatedDisk, cut: PowerCut, rng: &mut Rng) {
        self.power.restart(off, cut, rng);
        self.start("");
    }
}

impl Drop for StorageNode {
    fn drop(&mut self) {
        self.kill();
        let log = fs::read_to_string(self.log()).unwrap_or_default();
        if thread::panicking() {
            eprintln!("the log of node {}:\n{log}", self.id);
        }
        kos_tests::DaemonLogs::new(log).assert_no_panic();
    }
}

/// The point at which a storage node's power is cut.
#[derive(Debug, Clone, Copy)]
enum CutPoint {
    /// After an fsync has returned.
    Acked,
    /// Kill and restart the node during an fsync, when it has received a shard but not yet synced it. Then
    /// let the fsync finish, and cut the power.
    Restarted,
    /// Cut the power twice. The first cut comes during an fsync, when the node has received a shard but not
    /// yet synced it. The second cut comes after that fsync has finished.
    PowerCycled,
    /// Cut the power when the node reaches the named failpoint (a fault-injection point in its code) for the
    /// Nth time. N is the given number plus a random number from 0 to 3.
    At(&'static str, u64),
}

const STEPS: [CutPoint; 10] = [
    CutPoint::Acked,
    CutPoint::Restarted,
    CutPoint::PowerCycled,
    CutPoint::At(fault::APPEND, 1),
    // The shard's data is written, but its location is not yet recorded in the node's shard index.
    CutPoint::At(fault::METADATA_WRITE, 1),
    // The shard's location is recorded in the node's shard index, but nothing is synced yet.
    CutPoint::At(fault::METADATA_WRITTEN, 1),
    // Let the first six syncs succeed, because startup may sync each of the six shard directories.
    CutPoint::At(fault::SHARD_DIR_SYNC, 7),
    // The shard's data is synced, but the index that records its location is not.
    CutPoint::At(fault::LOG_SYNC, 1),
    CutPoint::At(fault::NODE_SYNCED, 1),
    CutPoint::At(fault::FREE, 1),
];

/// Three storage nodes, of which node 2 loses its power. The leader runs without Raft and has an embedded mount, so
/// that a failpoint affects only one role.
struct PowerCutCluster {
    leader: PowerCutNode,
    node: StorageNode,
    other: StorageNode,
    spare: StorageNode,
    /// The numbers of the test files whose fsync has succeeded.
    acked: Vec<u64>,
    next: u64,
    rng: Rng,
}

/// Returns the expected contents of the test file with the given number.
fn data(number: u64) -> Vec<u8> {
    Rng::new(number).bytes(100_000 + number as usize % 7 * 10_000)
}

impl PowerCutCluster {
    fn start(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut first = PowerCutNode::unstarted(0);
        first.daemon.program = faulty_daemon();
        let state = first.daemon.state();
        let authority = CertificateAuthority::open_or_create(&state).expect("an authority");
        authority.issue_credentials(NodeId::FIRST, &state).expect("a certificate");
        let stores = [2, 3, 4].map(|id| {
            let store = StorageNode::new(id);
            authority.issue_credentials(NodeId(id), &store.state()).expect("a certificate");
            store
        });
        let members = stores.iter().map(|store| MemberEntry { id: store.id, addr: store.addr, state: None });
        MemberList { members: members.collect(), has_all: true, listen: None }.write(&state).expect("writes");
        let [node, other, spare] = stores;
        let mut nodes =
            Self { leader: first, node, other, spare, acked: Vec::new(), next: 0, rng: Rng::new(rng.next()) };
        // Make the setup files durable by cycling the power without losing anything.
        for power in
            [&mut nodes.leader.power, &mut nodes.node.power, &mut nodes.other.power, &mut nodes.spare.power]
        {
            let off = power.cut_power();
            power.restart(&off, PowerCut::Everything, &mut rng);
        }
        nodes.node.start("");
        nodes.other.start("");
        nodes.spare.start("");
        nodes.leader.daemon.spawn();
        nodes.wait_until_healthy();
        nodes
    }

    fn health(&self) -> String {
        fs::read_to_string(self.leader.daemon.mount().join("sys/health")).expect("health")
    }

    /// Waits until all nodes are reachable and no shard is missing.
    fn wait_until_healthy(&self) {
        wait_for("good health", || self.health() == "ok\n");
    }

    /// Whether the cluster is healthy, apart from the disk of node 3. `write_slowly` stalls that disk, and the leader
    /// reports it after a few seconds.
    fn has_recovered(&self) -> bool {
        let health = self.health();
        health == "ok\n"
            || health.starts_with("degraded: the disk of node 3 does not") && !health.contains(';')
    }

    /// Waits until the leader reports exactly the listed nodes as unreachable.
    fn wait_until_unreachable(&self, nodes: &str) {
        let message = format!("no answer from node {nodes}: ");
        wait_for("the report", || self.health().contains(&message));
    }

    /// Waits until the storage nodes have freed all their shards.
    fn wait_until_empty(&self) {
        let taken =
            || [&self.node, &self.other, &self.spare].map(|store| store.segments(|file| file.blocks()));
        wait_for("all to be freed", || taken() == [0; 3]);
    }

    /// Kills node 2 and restarts it with `KOS_FAULTS` set to `faults`.
    fn restart(&mut self, faults: &str) {
        self.node.kill();
        self.wait_until_unreachable("2");
        self.node.start(faults);
        // Wait until the cluster is healthy, or until the injected fault has aborted the node. The fault can
        // fire this early because a node frees its unneeded shards when it reconnects.
        wait_for("good health", || !faults.is_empty() && self.node.has_exited() || self.has_recovered());
    }

    /// Cuts and restores the power of node 2, and waits until the cluster is healthy.
    fn power_cycle(&mut self, cut: PowerCut) {
        let off = self.node.power_off();
        self.wait_until_unreachable("2");
        self.node.power_on(&off, cut, &mut self.rng);
        wait_for("good health", || self.has_recovered());
    }

    fn path(&self, number: u64) -> PathBuf {
        self.leader.daemon.mem().join(number.to_string())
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

    /// Writes and fsyncs a file, and calls `disturb` in the middle of the fsync. The call comes once node 2
    /// has received its shards. Node 3's disk is stalled meanwhile, so that the fsync cannot finish too
    /// early.
    fn write_slowly(&mut self, disturb: impl FnOnce(&mut Self)) {
        let number = self.next;
        let (path, before) = (self.path(number), self.node.appended());
        let hang = self.other.power.stall_dir("shards");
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

    /// Runs operations until node 2 reaches the point at which its power is to be cut.
    fn reach(&mut self, step: CutPoint, cut: PowerCut) {
        match step {
            CutPoint::Acked => (0..FILES).for_each(|_| self.write().expect("writes")),
            CutPoint::Restarted => self.write_slowly(|nodes| nodes.restart("")),
            CutPoint::PowerCycled => self.write_slowly(|nodes| nodes.power_cycle(cut)),
            CutPoint::At(point, first) => {
                let pass = first + self.rng.below(4);
                self.restart(&format!("{point}=abort@{pass}"));
                if point == fault::FREE {
                    // Each shard that node 2 frees is a chance for the injected fault to fire, and it may take four.
                    // A file that was written during a fault may have only one shard there, so delete four files.
                    let some: Vec<u64> = self.acked.drain(..4).collect();
                    some.iter().for_each(|&number| fs::remove_file(self.path(number)).expect("unlink"));
                }
                wait_for("the fault", || {
                    if point != fault::FREE {
                        self.write().expect("fsync survives a node failure");
                    }
                    self.node.has_exited()
                });
            }
        }
    }

    /// Cuts and restores the power of node 2 at `step`, and verifies the files. The error describes any loss.
    fn round(&mut self, step: CutPoint, cut: PowerCut) -> Result<(), String> {
        let mut fully_stored = self.acked.clone();
        self.reach(step, cut);
        if !self.node.has_exited() {
            self.wait_until_healthy();
            fully_stored.clone_from(&self.acked);
        }
        fully_stored.retain(|number| self.acked.contains(number));
        self.lose_power(cut, &fully_stored)
    }

    /// Cuts and restores the power of node 2, and checks that no synced file is lost.
    ///
    /// `fully_stored` lists the files that had all their shards before the cut. These files must be readable
    /// afterwards even while node 3 is down, which proves that node 2 kept its shards.
    fn lose_power(&mut self, cut: PowerCut, fully_stored: &[u64]) -> Result<(), String> {
        let off = self.node.power_off();
        self.check(&self.acked).map_err(|e| format!("while it is away: {e}"))?;
        self.other.kill();
        self.wait_until_unreachable("2, 3");
        self.node.power_on(&off, cut, &mut self.rng);
        self.wait_until_unreachable("3");
        self.check(fully_stored).map_err(|e| format!("with what it has: {e}"))?;
        self.other.start("");
        self.wait_until_healthy();
        Ok(())
    }
}

#[test]
fn a_node_that_loses_its_power_loses_nothing_acked() {
    let seed = seed();
    thread::scope(|scope| {
        for (nth, cut) in
            (0..).zip([PowerCut::Nothing, PowerCut::Everything, PowerCut::Prefix, PowerCut::Pieces])
        {
            scope.spawn(move || {
                let mut nodes = PowerCutCluster::start(seed + nth);
                for step in (0..cuts().div_ceil(10)).flat_map(|_| STEPS) {
                    nodes.round(step, cut).unwrap_or_else(|e| panic!("{step:?}, {cut:?}: {e}"));
                }
                wait_for("the status", || nodes.leader.check_health(0).is_ok());
                nodes.acked.iter().for_each(|&number| fs::remove_file(nodes.path(number)).expect("unlink"));
                nodes.wait_until_empty();
                nodes.leader.daemon.stop();
            });
        }
    });
}

#[test]
fn a_node_without_fsync_fails_this_test() {
    let mut nodes = PowerCutCluster::start(seed());
    nodes.restart("no-fsync");
    nodes.write().expect("writes");
    nodes.wait_until_healthy();
    let lost = nodes.lose_power(PowerCut::Nothing, &nodes.acked.clone());
    println!("lost: {}", lost.expect_err("a loss is seen"));
}

#[test]
fn nothing_acked_is_lost_when_all_nodes_lose_their_power() {
    let mut nodes = PowerCutCluster::start(seed());
    let mut rng = Rng::new(nodes.rng.next());
    let mut workers = workers(
        &nodes.leader,
        &[AccessPattern::Overwrite, AccessPattern::Append, AccessPattern::Names],
        &mut rng,
    );
    nodes.leader.daemon.stop();
    // The last round has no failpoint, and cuts the power while all nodes are running.
    for point in [fault::SHARDS_DURABLE, fault::METADATA_WRITTEN, fault::LOG_SYNC, ""] {
        let faults =
            if point.is_empty() { String::new() } else { format!("{point}=abort@{}", 50 + rng.below(20)) };
        nodes.leader.daemon.env = vec![("KOS_FAULTS".into(), faults)];
        nodes.leader.daemon.spawn();
        let offs = thread::scope(|scope| {
            for worker in &mut workers {
                scope.spawn(|| worker.run(&NEVER_STOP));
            }
            if point.is_empty() {
                thread::sleep(Duration::from_millis(500));
            } else {
                wait_for("the fault", || nodes.leader.daemon.has_exited());
            }
            (
                nodes.leader.power_off(),
                nodes.node.power_off(),
                nodes.other.power_off(),
                nodes.spare.power_off(),
            )
        });
        nodes.leader.daemon.env.clear();
        let cuts = [(); 4].map(|()| PowerCut::choose(&mut rng));
        nodes.node.power_on(&offs.1, cuts[1], &mut rng);
        nodes.other.power_on(&offs.2, cuts[2], &mut rng);
        nodes.spare.power_on(&offs.3, cuts[3], &mut rng);
        nodes.leader.power_on(&offs.0, cuts[0], &mut rng).expect("the leader restarts");
        let all = workers
            .iter_mut()
            .try_for_each(FileWorkload::check)
            .and_then(|()| walk(&nodes.leader.daemon.mem()));
        all.unwrap_or_else(|e| panic!("{point}, {cuts:?}: {e}"));
        nodes.wait_until_healthy();
        nodes.leader.daemon.stop();
    }
    assert!(workers.iter().all(|worker| worker.acks() > 0), "every program got an answer");
}

#[test]
fn stripe_lost_in_leader_power_cut_does_not_reappear() {
    let mut nodes = PowerCutCluster::start(seed());
    let (path, before) = (nodes.path(0), nodes.node.appended());
    // Create the file before stalling the leader's metadata syncs. Otherwise the create could block behind a
    // stalled sync, and no shard would ever be written.
    let mut file = File::create(path).expect("creates");
    let hang = nodes.leader.power.stall_syncs("meta");
    let off = thread::scope(|scope| {
        scope.spawn(move || {
            let written = file.write_all(&data(7)).and_then(|()| file.sync_all());
            written.expect_err("the power went");
        });
        wait_for("shards", || nodes.node.appended() >= before + data(7).len() as u64 / 2);
        thread::sleep(Duration::from_millis(500));
        let off = nodes.leader.power.cut_power();
        drop(hang);
        nodes.leader.daemon.kill();
        off
    });
    nodes.leader.power_on(&off, PowerCut::Nothing, &mut nodes.rng).expect("the leader restarts");
    nodes.wait_until_healthy();
    nodes.write_slowly(|nodes| nodes.power_cycle(PowerCut::Nothing));
    nodes.wait_until_healthy();
    nodes.lose_power(PowerCut::Nothing, &nodes.acked.clone()).expect("what was written last");
}

#[test]
fn shards_rebuilt_elsewhere_are_freed_on_returning_node() {
    let mut nodes = PowerCutCluster::start(seed());
    // Set an explicit erasure code, so that the stripe is left with a missing shard when node 2 fails. With
    // the default code, the leader would write the stripe again as 2+2, and there would be nothing to
    // rebuild.
    rustix::fs::setxattr(nodes.leader.daemon.mem(), "user.kos.ec", b"2+1", rustix::fs::XattrFlags::empty())
        .expect("a code");
    nodes.write_slowly(|nodes| {
        nodes.node.kill();
        nodes.wait_until_unreachable("2");
    });
    // Stall the repair of node 2's shard, so that the repair is still in progress when node 2 returns.
    let hang = [&nodes.other, &nodes.spare].map(|node| node.power.stall_syncs("shards"));
    wait_for("the repair", || nodes.health().contains("1 stripes lack shards"));
    thread::sleep(Duration::from_secs(1));
    nodes.node.start("");
    thread::sleep(Duration::from_secs(2));
    drop(hang);
    nodes.wait_until_healthy();
    nodes.acked.iter().for_each(|&number| fs::remove_file(nodes.path(number)).expect("unlink"));
    nodes.wait_until_empty();
}
