//! Chooses TCP ports for storage nodes, and checks which process listens on a port.

use std::fs;
use std::io;
use std::net::{IpAddr, TcpListener};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use rustix::rand::{GetRandomFlags, getrandom};

/// The ports from which a node's port is chosen. The ports of jobs' ranks and Linux's default ephemeral
/// ports lie above them.
const NODE_PORTS: RangeInclusive<u16> = 10_000..=19_999;
/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// Returns a port that is free on `ip` and not in `taken`.
///
/// A node keeps its port for good, so the port must stay free while the node is stopped. The kernel may give an
/// ephemeral port to any other program during that time.
pub(crate) fn choose(ip: IpAddr, taken: &[u16]) -> io::Result<u16> {
    let mut seed = [0; 2];
    getrandom(&mut seed, GetRandomFlags::empty())?;
    // Some sandboxes hide this file.
    let ephemeral = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    for port in candidates(&ephemeral, u16::from_le_bytes(seed)) {
        match TcpListener::bind((ip, port)) {
            Ok(_) if !taken.contains(&port) => return Ok(port),
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => return Err(error),
            _ => {}
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Returns all node ports in order of preference. `ephemeral` is the text of `ip_local_port_range`, whose ports come
/// last.
fn candidates(ephemeral: &str, seed: u16) -> Vec<u16> {
    let limits: Vec<u16> = ephemeral.split_whitespace().filter_map(|port| port.parse().ok()).collect();
    let mut ports: Vec<u16> = NODE_PORTS.collect();
    ports.rotate_left(usize::from(seed) % NODE_PORTS.len());
    ports.sort_by_key(|port| matches!(limits[..], [low, high] if (low..=high).contains(port)));
    ports
}

/// Returns whether the process `pid` listens on the TCP port `port`. A process that has exited does not.
///
/// The kernel hides the descriptors of a program with file capabilities from its unprivileged parent. In that case,
/// any listener on the port counts.
pub(crate) fn is_listener(pid: u32, port: u16) -> bool {
    let tables = ["tcp", "tcp6"].map(|name| fs::read_to_string(format!("/proc/{pid}/net/{name}")));
    let sockets: Vec<_> = tables.iter().flatten().flat_map(|table| listening_sockets(table, port)).collect();
    let is_hidden = |error: io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    let is_socket = |target: PathBuf| sockets.iter().any(|socket| target.as_os_str() == socket.as_str());
    !sockets.is_empty()
        && fs::read_dir(format!("/proc/{pid}/fd")).map_or_else(is_hidden, |descriptors| {
            descriptors.flatten().any(|entry| fs::read_link(entry.path()).map_or_else(is_hidden, is_socket))
        })
}

/// Extracts the sockets that listen on `port` from the text of `/proc/net/tcp`, named as in `/proc/PID/fd`.
fn listening_sockets(table: &str, port: u16) -> impl Iterator<Item = String> {
    let suffix = format!(":{port:04X}");
    table.lines().filter_map(move |line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, _, LISTEN, _, _, _, _, _, inode, ..] if local.ends_with(&suffix) => {
            Some(format!("socket:[{inode}]"))
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ephemeral_ports_are_the_last_resort() {
        assert_eq!(candidates("32768\t60999\n", 5)[..2], [10_005, 10_006]);
        assert_eq!(candidates("1024\t19998\n", 5)[..2], [19_999, 10_005]);
        assert_eq!(candidates("1024\t65535\n", 5), candidates("", 5));
    }

    #[test]
    fn listener_is_attributed_to_its_own_process() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        assert!(is_listener(std::process::id(), port));
        assert!(!is_listener(std::os::unix::process::parent_id(), port));
    }

    #[test]
    fn listener_counts_if_the_descriptors_are_hidden() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let as_nobody = std::thread::spawn(move || {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65_534))
                .expect("tests run as root");
            let parent = std::os::unix::process::parent_id();
            (is_listener(parent, port), is_listener(parent, 0))
        });
        assert_eq!(as_nobody.join().expect("no panic"), (true, false));
    }
}
