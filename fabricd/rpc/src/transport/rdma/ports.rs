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
    // The hardware address of an IP-over-InfiniBand interface ends with its port's GUID.
    let hardware = interface_with(local)?.map(|name| Path::new("/sys/class/net").join(name).join("address"));
    let guid = hardware.and_then(|path| guid_of(&fs::read_to_string(path).ok()?));
    choose(list(Path::new("/sys/class/infiniband")), (local, guid), device).ok_or_else(|| {
        let named = device.map(|device| format!(" named {device}")).unwrap_or_default();
        io::Error::other(format!("no RDMA adapter{named} has an active port"))
    })
}

/// Prefers the port that has the TCP connection's address, then InfiniBand, and then a routable address.
fn choose(ports: Vec<Port>, (local, guid): (IpAddr, Option<u64>), device: Option<&str>) -> Option<Port> {
    ports.into_iter().filter(|port| device.is_none_or(|device| port.device == device)).min_by_key(|port| {
        let ip = port.gid.to_canonical();
        let is_own =
            ip == local.to_canonical() || !port.is_ethernet && guid == Some(port.gid.to_bits() as u64);
        (!is_own, port.is_ethernet, ip.is_ipv6(), port.gid.is_unicast_link_local())
    })
}

/// Extracts the GUID from the 20 bytes of an InfiniBand hardware address, as sysfs prints them.
fn guid_of(address: &str) -> Option<u64> {
    let bytes: Vec<_> = address.trim().split(':').collect();
    u64::from_str_radix(&bytes.get(12..).filter(|guid| guid.len() == 8)?.concat(), 16).ok()
}

/// Returns the name of the network interface that has the address `ip`.
#[expect(unsafe_code, reason = "rustix has no wrapper for getifaddrs")]
fn interface_with(ip: IpAddr) -> io::Result<Option<String>> {
    let mut first = std::ptr::null_mut();
    // SAFETY: the pointer is valid for one write.
    if unsafe { libc::getifaddrs(&raw mut first) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let (mut next, mut found) = (first, None);
    // SAFETY: `next` is null or points to an entry of the list, which is freed only below.
    while let Some(entry) = unsafe { next.as_ref() } {
        // SAFETY: an entry's address is null, or has the type that its family names.
        let own = unsafe {
            match entry.ifa_addr.as_ref().map(|address| i32::from(address.sa_family)) {
                Some(libc::AF_INET) => Some(IpAddr::from(
                    entry.ifa_addr.cast::<libc::sockaddr_in>().read_unaligned().sin_addr.s_addr.to_ne_bytes(),
                )),
                Some(libc::AF_INET6) => Some(IpAddr::from(
                    entry.ifa_addr.cast::<libc::sockaddr_in6>().read_unaligned().sin6_addr.s6_addr,
                )),
                _ => None,
            }
        };
        if own == Some(ip.to_canonical()) {
            // SAFETY: an entry's name is a C string.
            let label = unsafe { std::ffi::CStr::from_ptr(entry.ifa_name) }.to_string_lossy();
            // An alias such as `ib0:1` has no directory in sysfs.
            found = label.split(':').next().map(str::to_owned);
        }
        next = entry.ifa_next;
    }
    // SAFETY: `getifaddrs` allocated the list, and no reference to it is left.
    unsafe { libc::freeifaddrs(first) };
    Ok(found)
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
            ("ib2", "4: ACTIVE", "InfiniBand", 0, "IB/RoCE v1", "fe80::2:c903:a:b"),
        ] {
            let (gids, types) = (format!("gids/{index}"), format!("gid_attrs/types/{index}"));
            for (name, text) in [("state", state), ("link_layer", layer), (&gids, gid), (&types, kind)] {
                let path = class.path().join(device).join("ports/1").join(name);
                fs::create_dir_all(path.parent().expect("a parent")).expect("creates");
                fs::write(path, format!("{text}\n")).expect("writes");
            }
        }
        let chosen = |host, device| {
            choose(list(class.path()), ([192, 0, 2, host].into(), None), device)
                .map(|port| (port.device, port.gid_index))
        };
        assert_eq!(chosen(1, None), Some(("eth".into(), 3)));
        assert_eq!(chosen(9, None), Some(("ib".into(), 0)));
        assert_eq!(chosen(9, Some("eth")), Some(("eth".into(), 3)));
        assert_eq!(chosen(1, Some("down")), None);
        let guid = guid_of("80:00:02:08:fe:80:00:00:00:00:00:00:00:02:c9:03:00:0a:00:0b\n");
        let over_infiniband = choose(list(class.path()), ([192, 0, 2, 9].into(), guid), None);
        assert_eq!(over_infiniband.map(|port| port.device).as_deref(), Some("ib2"));
        assert_eq!(guid_of("00:02:c9:03:00:0a\n"), None);
    }

    #[test]
    fn interface_is_found_by_its_address() {
        let found = |ip: [u8; 4]| interface_with(ip.into()).expect("lists");
        assert_eq!((found([127, 0, 0, 1]).as_deref(), found([203, 0, 113, 77])), (Some("lo"), None));
    }
}
