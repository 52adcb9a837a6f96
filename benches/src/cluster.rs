//! Starts the kosfs and GlusterFS clusters that the cache benchmarks use. All data is stored in memory.

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use kos_tests::binary;

use crate::{PEER_NOT_INSTALLED, RAM_BYTES, create_memory_dir};

/// A cluster started by `kos up`, with its data directories on tmpfs.
pub(crate) struct BenchCluster {
    root: PathBuf,
    pub(crate) pids: Vec<u32>,
    /// The paths of additional kosfs mounts, each of which simulates a client on another machine.
    remote_mount: Vec<PathBuf>,
    /// The name prefix of the nodes' network namespaces, and the host's address on their network. `None` if
    /// the nodes use the host's network.
    networks: Option<(String, Ipv4Addr)>,
}

impl BenchCluster {
    pub(crate) fn start(nodes: u32) -> Self {
        let cluster = Self::empty(&nodes.to_string()).up(nodes, &[]);
        create_memory_dir(&cluster.dir());
        cluster
    }

    /// Starts a cluster in which every node except node 1 has its own network namespace. A veth link connects
    /// each namespace to the host, which routes between them.
    pub(crate) fn in_network_namespaces(nodes: u32) -> Self {
        let mut cluster = Self::empty("apart").up(nodes, &["--netns"]);
        create_memory_dir(&cluster.dir());
        // Parse a line such as `node 2 up (247.1.2.2:7661, pid 7)`.
        let status = cluster.kos(&["status"]);
        let found = status.split("247.").nth(1).and_then(|rest| rest.split(':').next());
        let found = found.and_then(|rest| format!("247.{rest}").parse::<Ipv4Addr>().ok());
        let [first, a, b, _] = found.expect("a node's address").octets();
        let (name, own) = (format!("kos-{a}-{b}-"), Ipv4Addr::new(first, a, b, 1));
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

    fn empty(name: &str) -> Self {
        let root = PathBuf::from(format!("/dev/shm/kos-bench-{}-{name}", std::process::id()));
        fs::create_dir(&root).expect("tmpfs at /dev/shm");
        Self { root, pids: Vec::new(), remote_mount: Vec::new(), networks: None }
    }

    fn up(self, nodes: u32, more: &[&str]) -> Self {
        let mut cluster = self;
        let mount = cluster.root.join("mnt").display().to_string();
        let (nodes, ram) = (nodes.to_string(), RAM_BYTES.to_string());
        let up = ["up", "--nodes", &nodes, "--tier-ram", &ram, "--mount", &mount];
        cluster.kos(&[&up[..], more].concat());
        cluster.find_processes();
        cluster
    }

    /// Records the PIDs of the nodes and of the main mount.
    fn find_processes(&mut self) {
        let status = self.kos(&["status"]);
        // Parse lines such as `node 2 up (address, pid 7)`.
        let lines = status.lines().filter(|line| line.starts_with("node "));
        let pid = |line: &str| line.trim_end_matches(')').rsplit(' ').next()?.parse().ok();
        self.pids = lines.map(|line| pid(line).expect("a node's pid")).collect();
        if self.pids.len() > 1 {
            self.pids.push(mount_process(&self.root.join("mnt")));
        }
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.root.join("mnt/mem/bench")
    }

    /// Makes the cluster accept connections from other machines, and returns its address.
    pub(crate) fn listen(&mut self) -> String {
        let own = self.networks.as_ref().map_or(Ipv4Addr::LOCALHOST, |(_, own)| *own);
        let addr = TcpListener::bind((own, 0)).and_then(|port| port.local_addr()).expect("a free port");
        self.kos(&["init", "--listen", &addr.to_string()]);
        // The nodes have restarted, and `kos status` fails until the leader has checked the stripes.
        let health = self.root.join("mnt/sys/health");
        kos_tests::wait_for("good health", || {
            fs::read_to_string(&health).is_ok_and(|text| text.starts_with("ok"))
        });
        self.find_processes();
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
        let pid = mount_process(&dir);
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

/// Returns the PID of the process that serves the client mount at `dir`.
fn mount_process(dir: &Path) -> u32 {
    let words = ["-f", "--", "--serve"].map(str::to_owned);
    let found = Command::new("pgrep").args(words).output().expect("pgrep").stdout;
    let serves = |pid: &u32| {
        let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        words.split(|byte| *byte == 0).any(|word| word == dir.as_os_str().as_bytes())
    };
    let found = String::from_utf8_lossy(&found).lines().filter_map(|pid| pid.parse().ok()).find(serves);
    found.expect("the process of the mount")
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
    /// Starts a GlusterFS cluster. Returns `None` if GlusterFS is not installed or does not start.
    pub(crate) fn start() -> Option<Self> {
        let script = kos_tests::repository().join("benches/peers/with_gluster.sh");
        let mut process = Command::new(&script)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("a script");
        let mut line = String::new();
        BufReader::new(process.stdout.take().expect("stdout")).read_line(&mut line).expect("a line");
        if line.is_empty() {
            let status = process.wait().expect("a script");
            if status.code() != Some(PEER_NOT_INSTALLED) {
                eprintln!("GlusterFS did not start ({status}). Run {} to see why.", script.display());
            }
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
