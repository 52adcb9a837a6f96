//! Chooses the adapter, the port and the address (GID) for a connection, from what sysfs lists.

use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// An address of an active port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Port {
    pub(super) device: String,
    pub(super) number: u8,
    pub(super) gid_index: u8,
    pub(super) gid: Ipv6Addr,
    /// True for RoCE, and false for InfiniBand.
    pub(super) is_ethernet: bool,
}

pub(super) fn find(local: IpAddr, device: Option<&str>) -> io::Result<Port> {
    choose(list(Path::new("/sys/class/infiniband")), local, device).ok_or_else(|| {
        let named = device.map(|device| format!(" named {device}")).unwrap_or_default();
        io::Error::other(format!("no RDMA adapter{named} has an active port"))
    })
}

/// Prefers the port that has the TCP connection's address, then InfiniBand, and then a routable address.
fn choose(ports: Vec<Port>, local: IpAddr, device: Option<&str>) -> Option<Port> {
    ports.into_iter().filter(|port| device.is_none_or(|device| port.device == device)).min_by_key(|port| {
        let ip = port.gid.to_canonical();
        (ip != local.to_canonical(), port.is_ethernet, ip.is_ipv6(), port.gid.is_unicast_link_local())
    })
}

/// Unreadable entries are skipped, because sysfs refuses to read the unused slots of a GID table.
fn list(class: &Path) -> Vec<Port> {
    let mut ports = Vec::new();
    for (device, dir) in entries::<String>(class) {
        for (number, dir) in entries(&dir.join("ports")) {
            let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default().trim().to_owned();
            if !read("state").ends_with(" ACTIVE") {
                continue;
            }
            let is_ethernet = read("link_layer") == "Ethernet";
            for (gid_index, _) in entries::<u8>(&dir.join("gids")) {
                let is_usable = if is_ethernet {
                    read(&format!("gid_attrs/types/{gid_index}")) == "RoCE v2"
                } else {
                    gid_index == 0
                };
                if is_usable && let Ok(gid) = read(&format!("gids/{gid_index}")).parse() {
                    ports.push(Port { device: device.clone(), number, gid_index, gid, is_ethernet });
                }
            }
        }
    }
    ports
}

fn entries<N: std::str::FromStr + Ord>(dir: &Path) -> std::collections::BTreeMap<N, PathBuf> {
    let all = fs::read_dir(dir).into_iter().flatten().flatten();
    all.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_of_the_connection_comes_first_and_infiniband_second() {
        let class = tempfile::tempdir().expect("a directory");
        for (device, state, layer, index, kind, gid) in [
            ("down", "1: DOWN", "InfiniBand", 0, "IB/RoCE v1", "fe80::1"),
            ("eth", "4: ACTIVE", "Ethernet", 1, "RoCE v2", "fe80::2"),
            ("eth", "4: ACTIVE", "Ethernet", 2, "IB/RoCE v1", "::ffff:c000:0201"),
            ("eth", "4: ACTIVE", "Ethernet", 3, "RoCE v2", "0000:0000:0000:0000:0000:ffff:c000:0201"),
            ("ib", "4: ACTIVE", "InfiniBand", 0, "IB/RoCE v1", "fe80::3"),
        ] {
            let (gids, types) = (format!("gids/{index}"), format!("gid_attrs/types/{index}"));
            for (name, text) in [("state", state), ("link_layer", layer), (&gids, gid), (&types, kind)] {
                let path = class.path().join(device).join("ports/1").join(name);
                fs::create_dir_all(path.parent().expect("a parent")).expect("creates");
                fs::write(path, format!("{text}\n")).expect("writes");
            }
        }
        let chosen = |host, device| {
            choose(list(class.path()), [192, 0, 2, host].into(), device)
                .map(|port| (port.device, port.gid_index))
        };
        assert_eq!(chosen(1, None), Some(("eth".into(), 3)));
        assert_eq!(chosen(9, None), Some(("ib".into(), 0)));
        assert_eq!(chosen(9, Some("eth")), Some(("eth".into(), 3)));
        assert_eq!(chosen(1, Some("down")), None);
    }
}
