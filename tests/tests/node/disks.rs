//! Tests of adding and draining data directories. A crash at any step must lose nothing, the restarted daemon
//! must finish the operation, and disks must fill evenly.

use std::fs;
use std::path::{Path, PathBuf};

use kos_rpc::Disks;
use kos_tests::{Daemon, Rng, faulty_daemon, is_mounted, mark_data_dir, wait_for};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

/// A daemon whose list of data directories the test edits directly, as `kos disk` does.
struct MultiDiskNode {
    daemon: Daemon,
    disks: Disks,
}

impl MultiDiskNode {
    fn new(extra_dirs: &[PathBuf]) -> Self {
        let mut daemon = Daemon::unstarted(0);
        daemon.extra_data_dirs = extra_dirs.to_vec();
        let dirs = [&[daemon.state()], extra_dirs].concat();
        dirs.iter().for_each(|dir| mark_data_dir(dir));
        let disks = Disks::initial(&dirs);
        disks.write().expect("writes");
        Self { daemon, disks }
    }

    fn add(&mut self, dir: &Path) {
        mark_data_dir(dir);
        assert!(self.disks.add(dir));
        self.disks.write_secondary(dir).and_then(|()| self.disks.write()).expect("writes");
    }

    fn drain(&mut self, dir: &Path) {
        self.disks.start_drain(dir);
        self.disks.write().expect("writes");
    }

    /// Returns true once the daemon has finished draining `dir`.
    fn is_drained(&self, dir: &Path) -> bool {
        let disks = Disks::read(&self.daemon.state()).expect("reads").expect("a list");
        disks.find(dir).is_none_or(kos_rpc::disks::Disk::is_removed)
    }

    fn is_even(&self) -> bool {
        let counts = ["kos_stripes_under_spread", "kos_stripes_under_replicated"];
        counts.iter().all(|count| self.daemon.metric(count) == 0)
    }
}

fn segments(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let files = fs::read_dir(dir.join("shards/0")).into_iter().flatten().flatten();
    files.map(|file| file.metadata().map_or(0, |file| file.blocks() * 512)).sum()
}

#[test]
fn crash_during_disk_add_or_drain_loses_nothing() {
    for fault in ["disk-taken=abort@1", "disk-taken=abort@2", "disk-empty=abort@1", "disk-cleared=abort@1"] {
        println!("KOS_FAULTS={fault}");
        let root = tempfile::tempdir().expect("a directory");
        let new = root.path().join("new");
        fs::create_dir(&new).expect("mkdir");
        let mut node = MultiDiskNode::new(&[]);
        node.daemon.program = faulty_daemon();
        node.daemon.env = vec![("KOS_FAULTS".into(), fault.into())];
        node.daemon.spawn();
        let data = Rng::new(60).bytes((9 << 20) + 12_345);
        fs::write(node.daemon.mem().join("file"), &data).expect("write");
        fs::File::open(node.daemon.mount()).and_then(|root| root.sync_all()).expect("sync");
        // Waits for a condition. If the injected fault aborts the daemon in the meantime, restarts the daemon
        // without the fault.
        let wait_with_restart =
            |node: &mut MultiDiskNode, what: &str, done: &dyn Fn(&MultiDiskNode) -> bool| {
                wait_for(what, || {
                    if node.daemon.has_exited() {
                        node.daemon.kill();
                        node.daemon.env.clear();
                        node.daemon.spawn();
                    }
                    !node.daemon.has_exited() && done(node)
                });
            };
        node.add(&new);
        wait_with_restart(&mut node, "its share", &|_| segments(&new) > 4 << 20);
        node.drain(&new);
        wait_with_restart(&mut node, "its end", &|node| node.is_drained(&new));
        assert!(node.daemon.env.is_empty(), "{fault}: it has come");
        assert_eq!(fs::read_dir(&new).expect("lists").count(), 0);
        assert!(fs::read(node.daemon.mem().join("file")).expect("read") == data);
        node.daemon.stop();
        node.daemon.spawn();
        assert!(fs::read(node.daemon.mem().join("file")).expect("read") == data);
        wait_for("health", || node.is_even());
        assert_eq!(node.daemon.metric("kos_shards_bad_total"), 0);
        node.daemon.stop();
    }
}

#[test]
fn added_disk_is_balanced_even_if_placement_is_valid() {
    let root = tempfile::tempdir().expect("a directory");
    let dirs = ["a", "b", "c"].map(|name| root.path().join(name));
    for dir in &dirs {
        fs::create_dir(dir).expect("mkdir");
        mount("tmpfs", dir, "tmpfs", MountFlags::empty(), Some(c"size=400m")).expect("tmpfs");
    }
    let mut node = MultiDiskNode::new(&dirs[..2]);
    mount("tmpfs", node.daemon.state(), "tmpfs", MountFlags::empty(), Some(c"size=400m")).expect("tmpfs");
    mark_data_dir(&node.daemon.state());
    node.disks.write().expect("writes");
    node.daemon.spawn();
    let data = Rng::new(61).bytes(150 << 20);
    fs::write(node.daemon.mem().join("file"), &data).expect("write");
    // Add a fourth disk. Data must move to it, to even out disk usage. Redundancy alone would not require a
    // move, because two shards of a stripe on each of the three old disks is still a valid layout.
    node.add(&dirs[2]);
    wait_for("its share", || segments(&dirs[2]) > 30 << 20);
    assert!(fs::read(node.daemon.mem().join("file")).expect("read") == data);
    node.daemon.stop();
    drop(node);
    for dir in dirs.iter().filter(|dir| is_mounted(dir)) {
        unmount(dir, UnmountFlags::DETACH).expect("unmount");
    }
}
