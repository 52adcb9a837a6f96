//! Reads the cluster's machines and their free space from the mount's control files.

use super::plan::{NodeSpace, Space};
use crate::cli::{Failure, Outcome};
use crate::node::status;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

const NEW_NODE_WAIT: Duration = Duration::from_secs(35);
const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

#[derive(Debug)]
pub(super) struct Host {
    pub(super) name: String,
    /// The address at which the other machines reach this one.
    pub(super) ip: IpAddr,
}

#[derive(Debug)]
pub(super) struct Survey {
    /// The machines that are up. The leader comes last, because its requests skip the network and are not
    /// typical of one machine.
    pub(super) hosts: Vec<Host>,
    pub(super) space: Space,
    pub(super) erasure_code: String,
    /// A directory on each of the disks that kosfs uses on this machine.
    pub(super) local_disks: Vec<PathBuf>,
    /// All directories in which this machine stores shards.
    pub(super) local_dirs: Vec<PathBuf>,
    /// The nodes that have RDMA enabled.
    pub(super) rdma_nodes: Vec<(kos_types::NodeId, SocketAddr)>,
    pub(super) notes: Vec<String>,
}

impl Survey {
    pub(super) fn read(mount: &Path) -> Outcome<Self> {
        let status = Value::Object(status::read_cluster(mount)?);
        let mut nodes: Vec<&Value> = status["nodes"].as_array().into_iter().flatten().collect();
        nodes.sort_by_key(|node| node["id"] == status["leader"]);
        let local_host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let (mut hosts, mut spaces, mut notes) = (Vec::<Host>::new(), Vec::new(), Vec::new());
        let (mut local_disks, mut local_dirs, mut rdma_nodes) = (BTreeMap::new(), Vec::new(), Vec::new());
        if status["health"] != "ok" {
            notes.push("kosfs was degraded, which can slow it down; see `kos status`.".to_owned());
        }
        for node in nodes {
            let [name, state, addr] =
                ["host", "state", "addr"].map(|key| node[key].as_str().unwrap_or_default());
            if state != "up" {
                notes.push(format!("Node {} ({name}) was left out: it is {state}.", node["id"]));
                continue;
            }
            let dir = node_dir(mount, &node["id"], name);
            let (memory, disks) = (read(&dir.join("memory"))?, read(&dir.join("disks"))?);
            let disks = disks.split("\n\n").filter(|disk| field(disk, "failed") == Some("no"));
            spaces.push(NodeSpace {
                tier_total: bytes(&memory, "tier_bytes_total"),
                tier_used: bytes(&memory, "tier_bytes_used"),
                disk_free: disks.clone().map(|disk| bytes(disk, "bytes_free")).min().unwrap_or(0),
            });
            if node["transports"].is_object() {
                rdma_nodes.extend(
                    node["id"].as_u64().map(|id| kos_types::NodeId(id as u16)).zip(addr.parse().ok()),
                );
            }
            if name == local_host {
                local_dirs.extend(disks.clone().filter_map(|disk| field(disk, "dir")).map(PathBuf::from));
                let by_device = |disk| Some((field(disk, "device")?.to_owned(), field(disk, "dir")?.into()));
                local_disks.extend(disks.filter_map(by_device));
            }
            if hosts.iter().all(|host| host.name != name) {
                let ip = addr.parse().map_or(LOOPBACK, |addr: SocketAddr| addr.ip());
                hosts.push(Host { name: name.to_owned(), ip });
            }
        }
        if let [only] = &mut hosts[..] {
            only.ip = LOOPBACK;
        }
        let files = mount.join("mem");
        let (data, parity) =
            erasure_code(&files).map_err(|error| Failure::io("read the erasure code of", &files, &error))?;
        Ok(Self {
            space: Space { nodes: spaces, machines: hosts.len(), expansion: (data + parity) / data },
            hosts,
            erasure_code: format!("{data}+{parity}"),
            local_disks: local_disks.into_values().collect(),
            local_dirs,
            rdma_nodes,
            notes,
        })
    }
}

/// Returns a node's directory under `nodes/`. A standalone node appears only under its host name. A node that has
/// just joined appears when the mount next refreshes its list.
fn node_dir(mount: &Path, id: &Value, host: &str) -> PathBuf {
    let (numbered, named) = (mount.join(format!("nodes/node-{id}")), mount.join("nodes").join(host));
    let started = Instant::now();
    while !numbered.exists() && !named.exists() && started.elapsed() < NEW_NODE_WAIT {
        std::thread::sleep(Duration::from_millis(100));
    }
    if numbered.exists() { numbered } else { named }
}

fn read(path: &Path) -> Outcome<String> {
    fs::read_to_string(path).map_err(|error| Failure::io("read", path, &error))
}

/// Finds a value in lines of the form `KEY VALUE`.
fn field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
}

/// Returns 0 for a size that a node does not report, so that the benchmark does not count on that space.
fn bytes(text: &str, key: &str) -> u64 {
    field(text, key).and_then(|value| value.parse().ok()).unwrap_or(0)
}

/// Returns the numbers of data shards and parity shards of new files in a directory.
fn erasure_code(dir: &Path) -> io::Result<(f64, f64)> {
    let mut value = [0; 16];
    let len = rustix::fs::getxattr(dir, "user.kos.ec", &mut value[..])?;
    let text = String::from_utf8_lossy(&value[..len]);
    let code = text.split_once('+').and_then(|(data, parity)| data.parse().ok().zip(parity.parse().ok()));
    code.ok_or_else(|| io::Error::other(format!("unknown value {text:?}")))
}
