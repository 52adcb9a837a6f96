//! Compares a six-node cluster on one machine with a single node, with GlusterFS at the same redundancy, and
//! with a plain TCP transfer of the same bytes. All data is stored in memory.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use kos_tests::binary;

use crate::work::{CLUSTER_WORKLOADS, ResultKind, TCP_BASELINE, Workload, WorkloadTarget};
use crate::{
    RAM_BYTES, ROUNDS, Sample, cpu_per_unit, cpu_seconds, create_memory_dir, is_selected, measure, rate, unit,
};

/// A cluster started by `kos up`, with its data directories on tmpfs.
pub(crate) struct BenchCluster {
    root: PathBuf,
    pub(crate) pids: Vec<u32>,
    /// The paths of additional kosfs mounts, each of which simulates a client on another machine.
    remote_mount: Vec<PathBuf>,
    /// The tmpfs mounts that simulate a separate disk for each node.
    disks: Vec<PathBuf>,
    /// The name prefix of the nodes' network namespaces, and the host's address on their network. `None` if
    /// the nodes use the host's network.
    networks: Option<(String, Ipv4Addr)>,
}

impl BenchCluster {
    pub(crate) fn start(nodes: u32) -> Self {
        let cluster = Self::empty(&nodes.to_string()).up(nodes);
        create_memory_dir(&cluster.dir());
        cluster
    }

    /// Starts a cluster in which every node except node 1 has its own network namespace. A veth link connects
    /// each namespace to the host, which routes between them.
    pub(crate) fn in_network_namespaces(nodes: u32) -> Self {
        let mut cluster = Self::empty("apart").up_with(nodes, &["--netns"]);
        create_memory_dir(&cluster.dir());
        // Parse a line such as `node 2 up (247.1.2.2:7661, pid 7)`.
        let status = cluster.kos(&["status"]);
        let found = status.split("(247.").nth(1).and_then(|rest| rest.split(':').next());
        let found = found.and_then(|rest| format!("247.{rest}").parse::<Ipv4Addr>().ok());
        let [first, a, b, _] = found.expect("a node's address").octets();
        let (name, own) = (format!("kos-{a}-{b}-"), Ipv4Addr::new(first, a, b, 1));
        for node in 2..=nodes {
            let forwards = format!("/proc/sys/net/ipv4/conf/{name}{node}/forwarding");
            fs::write(forwards, "1").expect("forwarding");
            let (namespace, all) = (format!("{name}{node}"), format!("{first}.{a}.{b}.0/24"));
            run("ip", &["-n", &namespace, "route", "add", &all, "via", &own.to_string()]);
        }
        cluster.networks = Some((name, own));
        cluster
    }

    /// Limits a node's bandwidth to `rate` in both directions.
    pub(crate) fn limit_bandwidth(&self, node: u32, rate: &str) {
        let link = self.link_name(node).expect("a network of its own");
        let limit = ["root", "tbf", "rate", rate, "burst", "256kb", "latency", "50ms"];
        run("tc", &[&["qdisc", "replace", "dev", &link][..], &limit].concat());
        run("tc", &[&["-n", &link, "qdisc", "replace", "dev", "eth0"][..], &limit].concat());
    }

    /// Returns the name of a node's veth link, which is also the name of its network namespace.
    pub(crate) fn link_name(&self, node: u32) -> Option<String> {
        self.networks.as_ref().map(|(name, _)| format!("{name}{node}"))
    }

    /// Starts a cluster in which the metadata is replicated, as it would be on several machines. The leader
    /// gives a node a metadata replica if the node's data directory is on a separate filesystem. This
    /// function therefore creates one filesystem per node.
    fn with_replicas(nodes: u32) -> Self {
        let mut cluster = Self::empty("copies").up(1);
        cluster.kos(&["down"]);
        for node in 2..=nodes {
            let disk = cluster.root.join("state/nodes").join(node.to_string());
            fs::create_dir_all(&disk).expect("mkdir");
            let mounted = Command::new("mount").args(["-t", "tmpfs", "none"]).arg(&disk).status();
            assert!(mounted.expect("mount").success(), "{} is not mounted", disk.display());
            cluster.disks.push(disk);
        }
        let cluster = cluster.up(nodes);
        let has_replicas = || {
            let events = fs::read_to_string(cluster.root.join("mnt/sys/events")).expect("events");
            events.matches("now has an up-to-date metadata").count() >= cluster.disks.len()
        };
        kos_tests::wait_for("metadata replicas", has_replicas);
        create_memory_dir(&cluster.dir());
        cluster
    }

    fn empty(name: &str) -> Self {
        let root = PathBuf::from(format!("/dev/shm/kos-bench-{}-{name}", std::process::id()));
        fs::create_dir(&root).expect("tmpfs at /dev/shm");
        Self { root, pids: Vec::new(), remote_mount: Vec::new(), disks: Vec::new(), networks: None }
    }

    fn up(self, nodes: u32) -> Self {
        self.up_with(nodes, &[])
    }

    fn up_with(self, nodes: u32, more: &[&str]) -> Self {
        let mut cluster = self;
        let mount = cluster.root.join("mnt").display().to_string();
        let (nodes, ram) = (nodes.to_string(), RAM_BYTES.to_string());
        let up = ["up", "--nodes", &nodes, "--tier-ram", &ram, "--mount", &mount];
        cluster.kos(&[&up[..], more].concat());
        let status = cluster.kos(&["status"]);
        // Parse lines such as `node 2 up (address, pid 7)`.
        let lines = status.lines().filter(|line| line.starts_with("node "));
        let pid = |line: &str| line.trim_end_matches(')').rsplit(' ').next()?.parse().ok();
        cluster.pids = lines.map(|line| pid(line).expect("a node's pid")).collect();
        cluster
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.root.join("mnt/mem/bench")
    }

    /// Makes the cluster accept connections from other machines, and returns its address.
    pub(crate) fn listen(&self) -> String {
        let own = self.networks.as_ref().map_or(Ipv4Addr::LOCALHOST, |(_, own)| *own);
        let addr = TcpListener::bind((own, 0)).and_then(|port| port.local_addr()).expect("a free port");
        self.kos(&["init", "--listen", &addr.to_string()]);
        addr.to_string()
    }

    /// Mounts the cluster over the network, as a client on the given node's machine would. Returns the mount
    /// point and the PID of the mount process.
    pub(crate) fn remote_mount(&mut self, addr: &str, node: u32) -> (PathBuf, u32) {
        let dir = self.root.join(format!("far-{node}"));
        fs::create_dir(&dir).expect("mkdir");
        let state = if node == 1 { "state".to_owned() } else { format!("state/nodes/{node}") };
        let state = format!("state={}", self.root.join(state).display());
        let mut mount = match self.link_name(node) {
            Some(name) => {
                let mut there = Command::new("nsenter");
                there.arg(format!("--net=/run/netns/{name}")).arg(binary("mount-kosfs"));
                there
            }
            None => Command::new(binary("mount-kosfs")),
        };
        let mounted = mount.arg(addr).arg(&dir).args(["-o", &state]).status().expect("mount");
        assert!(mounted.success(), "{addr} is not mounted");
        self.remote_mount.push(dir.clone());
        let words = ["-f", "--", "--serve"].map(str::to_owned);
        let found = Command::new("pgrep").args(words).output().expect("pgrep").stdout;
        let serves = |pid: &u32| {
            let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            words.split(|byte| *byte == 0).any(|word| word == dir.as_os_str().as_bytes())
        };
        let found = String::from_utf8_lossy(&found).lines().filter_map(|pid| pid.parse().ok()).find(serves);
        let pid = found.expect("the process of the mount");
        (dir, pid)
    }

    pub(crate) fn kos(&self, arguments: &[&str]) -> String {
        let mut kos = Command::new(binary("kos"));
        kos.args(arguments).arg("--state").arg(self.root.join("state"));
        let output = kos.output().expect("kos");
        assert!(output.status.success(), "kos {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

fn run(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).output().expect(program);
    assert!(output.status.success(), "{program} {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

impl Drop for BenchCluster {
    fn drop(&mut self) {
        for dir in &self.remote_mount {
            assert!(Command::new("umount").arg(dir).status().expect("umount").success());
        }
        if !self.disks.is_empty() {
            self.kos(&["down"]);
            assert!(Command::new("umount").args(&self.disks).status().expect("umount").success());
        }
        self.kos(&["down", "--wipe"]);
        fs::remove_dir_all(&self.root).expect("clean");
    }
}

/// A GlusterFS cluster in private namespaces, which disappear when `process` exits.
pub(crate) struct Gluster {
    process: Child,
    pub(crate) pids: Vec<u32>,
}

impl Gluster {
    /// Starts a GlusterFS cluster. Returns `None` if GlusterFS is not installed.
    pub(crate) fn start() -> Option<Self> {
        let script = kos_tests::repository().join("benches/peers/with_gluster.sh");
        let mut process = Command::new(script)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("a script");
        let mut line = String::new();
        BufReader::new(process.stdout.take().expect("stdout")).read_line(&mut line).expect("a line");
        if line.is_empty() {
            process.wait().expect("a script");
            return None;
        }
        let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        let own = namespace(&process.id().to_string());
        let names = fs::read_dir("/proc")
            .expect("/proc")
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let pids = names.filter(|name| namespace(name) == own).filter_map(|name| name.parse().ok()).collect();
        Some(Self { process, pids })
    }

    /// Returns a path that reaches the GlusterFS mount from outside its mount namespace.
    pub(crate) fn dir(&self) -> PathBuf {
        format!("/proc/{}/root/mnt", self.process.id()).into()
    }
}

impl Drop for Gluster {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        self.process.wait().expect("a script");
    }
}

/// Measures a workload in `dir`. `pids` are the processes that serve that directory.
fn measure_in(work: &Workload, dir: &Path, pids: &[u32]) -> Sample {
    measure(work, &WorkloadTarget { dir, percent: 100 }, pids)
}

pub(crate) fn table() {
    if !is_selected("cluster") {
        return;
    }
    let gluster = Gluster::start();
    let (six, one) = (BenchCluster::start(6), BenchCluster::start(1));
    println!("\n### A cluster of six nodes beside GlusterFS, dispersed 4+2\n");
    if gluster.is_none() {
        println!("GlusterFS is left out: it is not installed (apt-get install glusterfs-server).\n");
    }
    println!(
        "| path | six nodes | GlusterFS | ratio | one node | over TCP | CPU, s/GiB: six, one, GlusterFS, TCP |"
    );
    println!("|---|---|---|---|---|---|---|");
    let copy = measure_in(&TCP_BASELINE, Path::new(""), &[]);
    let mut created = None;
    for work in &CLUSTER_WORKLOADS {
        let other = gluster.as_ref().map(|gluster| measure_in(work, &gluster.dir(), &gluster.pids));
        let (ours, standalone) =
            (measure_in(work, &six.dir(), &six.pids), measure_in(work, &one.dir(), &one.pids));
        let (unit, speed) = unit(work);
        let text = |sample| format!("{:.0}", rate(work, sample));
        let (theirs, ratio) = other.map_or_else(
            || ("-".to_owned(), "-".to_owned()),
            |other| (text(other), format!("{:.2}", speed(rate(work, ours), rate(work, other)))),
        );
        if matches!(work.kind, ResultKind::Operations) {
            created = other;
        }
        let is_copied = matches!(work.kind, ResultKind::Bytes);
        let copied = if is_copied { text(copy) } else { "-".to_owned() };
        let spent = [Some(ours), Some(standalone), other, is_copied.then_some(copy)];
        let spent =
            spent.map(|sample| sample.map_or_else(|| "-".to_owned(), |sample| cpu_per_unit(work, sample)));
        println!(
            "| {}, {unit} | {} | {theirs} | {ratio} | {} | {copied} | {} |",
            work.name,
            text(ours),
            text(standalone),
            spent.join(", ")
        );
    }
    remote_mount_table(six);
    with_replicas(created);
}

/// Measures the cost of replicating the metadata, with a workload that creates files. The `created` argument
/// is GlusterFS's result for that workload, for comparison.
fn with_replicas(created: Option<Sample>) {
    let cluster = BenchCluster::with_replicas(3);
    println!("\n### Three nodes that all have the metadata\n");
    println!("| path | /s | beside GlusterFS | CPU |\n|---|---|---|---|");
    for work in CLUSTER_WORKLOADS.iter().filter(|work| matches!(work.kind, ResultKind::Operations)) {
        let sample = measure_in(work, &cluster.dir(), &cluster.pids);
        let ratio = created.map(|other| format!("{:.1}", rate(work, sample) / rate(work, other)));
        let (name, ratio) = (work.name, ratio.unwrap_or_else(|| "-".to_owned()));
        println!("| {name} | {:.0} | {ratio} | {} |", rate(work, sample), cpu_per_unit(work, sample));
    }
}

/// Measures the throughput of a remote client mount, and how much of the CPU time is spent by the leader.
fn remote_mount_table(mut cluster: BenchCluster) {
    let addr = cluster.listen();
    let (mount, pid) = cluster.remote_mount(&addr, 1);
    println!("\n### The same six nodes, mounted as from another machine\n");
    println!("| path | MB/s | CPU, s/GiB: all, the leader |\n|---|---|---|");
    let status = cluster.kos(&["status", "--json"]);
    let first = status.split_once("\"leader_pid\":").and_then(|(_, rest)| rest.split([',', '}']).next());
    let first: u32 = first.and_then(|pid| pid.trim().parse().ok()).expect("the leader's pid");
    let pids = [&cluster.pids[1..], &[first, pid]].concat();
    for work in CLUSTER_WORKLOADS.iter().filter(|work| matches!(work.kind, ResultKind::Bytes)) {
        let before = cpu_seconds(first);
        let sample = measure_in(work, &mount.join("mem/bench"), &pids);
        let own =
            (cpu_seconds(first) - before) / ROUNDS as f64 / (work.amount)() as f64 * (1_u64 << 30) as f64;
        println!("| {} | {:.0} | {}, {own:.2} |", work.name, rate(work, sample), cpu_per_unit(work, sample));
    }
}
