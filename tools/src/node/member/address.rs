//! Finds the address at which other machines can reach this machine.

use crate::cli::{Failure, Outcome};
use crate::process::ports;
use kos_rpc::limits::PORT;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};

/// Returns a free address to listen on. If the caller requests an address, only that address is tried.
/// Otherwise the function uses the given IP address. It tries the default port first, and then any free port.
pub(crate) fn find_free(requested: Option<SocketAddr>, ip: IpAddr) -> Outcome<SocketAddr> {
    let first = requested.unwrap_or_else(|| SocketAddr::new(ip, PORT));
    let ip = first.ip();
    let found = if first.port() != 0 && TcpListener::bind(first).is_ok() {
        Some(first)
    } else if requested.is_none() || first.port() == 0 {
        ports::choose(ip, &[]).ok().map(|port| SocketAddr::new(ip, port))
    } else {
        None
    };
    found.ok_or_else(|| {
        Failure::new(format!(
            "cannot listen on {ip}; give a free port on an address of this machine with --listen ADDRESS:PORT"
        ))
    })
}

/// Returns whether `ip` belongs to this machine, judged by trying to bind to it.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    !TcpListener::bind((ip, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// Returns the local IP address from which this machine would connect to one of the hosts. `hosts` has the
/// form `HOST:PORT,…`. Returns `None` if there is no route to any of them.
pub(crate) fn source_for(hosts: &str) -> Option<IpAddr> {
    hosts.split(',').filter_map(|host| host.to_socket_addrs().ok()).flatten().find_map(|remote| {
        let any: IpAddr =
            if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // Connecting a UDP socket selects a route without sending a packet.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(remote).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

/// The prefixes of the interfaces that connect a machine to its own containers and virtual machines.
const GUEST_INTERFACES: [&str; 7] = ["docker", "br-", "virbr", "cni", "podman", "lxcbr", "lxdbr"];

/// Returns the address at which other machines most likely reach this machine.
pub(crate) fn external() -> Option<IpAddr> {
    all_external().first().copied()
}

/// Returns the addresses at which other machines may reach this machine, the most likely first.
pub(crate) fn all_external() -> Vec<IpAddr> {
    // The files of a protocol are missing if Linux does not support it.
    let read = |name| std::fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default();
    rank(
        ipv4_addresses(&read("fib_trie"), &read("route"))
            .chain(ipv6_addresses(&read("if_inet6"), &read("ipv6_route"))),
    )
}

/// An address, and the name of its interface if that is known.
struct Candidate<'a> {
    ip: IpAddr,
    interface: &'a str,
    has_default_route: bool,
}

/// Sorts addresses by their likelihood, and drops the addresses of guest networks unless the machine has no others.
fn rank<'a>(candidates: impl Iterator<Item = Candidate<'a>>) -> Vec<IpAddr> {
    let order = |Candidate { ip, interface, has_default_route }| {
        let is_for_guests =
            !has_default_route && GUEST_INTERFACES.iter().any(|name| interface.starts_with(name));
        (is_for_guests, ip.is_ipv6(), !has_default_route, ip)
    };
    let sorted: BTreeSet<_> = candidates.map(order).collect();
    let has_others = sorted.iter().any(|(is_for_guests, ..)| !is_for_guests);
    sorted
        .into_iter()
        .filter(|(is_for_guests, ..)| !(*is_for_guests && has_others))
        .map(|(.., ip)| ip)
        .collect()
}

fn rows(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().map(|line| line.split_whitespace().collect())
}

/// Combines `/proc/net/fib_trie` and `/proc/net/route`. An address belongs to the interface of its narrowest route.
fn ipv4_addresses<'a>(trie: &'a str, routes: &'a str) -> impl Iterator<Item = Candidate<'a>> {
    let route = |row: Vec<&'a str>| {
        let [interface, network, _, _, _, _, metric, mask, ..] = row[..] else { return None };
        let bits = |hex| u32::from_str_radix(hex, 16).ok().map(u32::from_be);
        Some((interface, bits(network)?, bits(mask)?, metric.parse::<u32>().ok()?))
    };
    let routes: Vec<_> = rows(routes).filter_map(route).collect();
    let default = routes
        .iter()
        .filter(|(_, _, mask, _)| *mask == 0)
        .min_by_key(|(.., metric)| *metric)
        .map(|route| route.0);
    external_addresses(trie).map(move |ip| {
        let own = routes.iter().filter(|(_, network, mask, _)| ip.to_bits() & mask == *network);
        let interface = own.max_by_key(|(_, _, mask, metric)| (*mask, Reverse(*metric))).map(|route| route.0);
        let has_default_route = default.is_some() && interface == default;
        Candidate { ip: ip.into(), interface: interface.unwrap_or_default(), has_default_route }
    })
}

/// Combines `/proc/net/if_inet6` and `/proc/net/ipv6_route`. Only lasting addresses of global scope count.
fn ipv6_addresses<'a>(addresses: &'a str, routes: &'a str) -> impl Iterator<Item = Candidate<'a>> {
    const TEMPORARY_DUPLICATE_OR_DEPRECATED: u32 = 0x01 | 0x08 | 0x20;
    let default = |row: Vec<&'a str>| match row[..] {
        [_, "00", _, _, _, metric, _, _, _, interface] if interface != "lo" => Some((metric, interface)),
        _ => None,
    };
    let default = rows(routes).filter_map(default).min().map(|(_, interface)| interface);
    rows(addresses).filter_map(move |row| {
        let [ip, _, _, "00", flags, interface] = row[..] else { return None };
        let ip = Ipv6Addr::from_bits(u128::from_str_radix(ip, 16).ok()?).into();
        let is_lasting = u32::from_str_radix(flags, 16).ok()? & TEMPORARY_DUPLICATE_OR_DEPRECATED == 0;
        is_lasting.then_some(Candidate { ip, interface, has_default_route: default == Some(interface) })
    })
}

/// Extracts this machine's addresses from the text of `/proc/net/fib_trie`, skipping host-only addresses such
/// as loopback.
fn external_addresses(routes: &str) -> impl Iterator<Item = Ipv4Addr> {
    let lines = routes.lines().zip(routes.lines().skip(1));
    let own = lines.filter(|(_, next)| next.trim_end().ends_with("/32 host LOCAL"));
    let found = own.filter_map(|(line, _)| line.trim_start_matches([' ', '|', '-']).parse::<Ipv4Addr>().ok());
    found.filter(|&ip| !kos_rpc::is_host_local(ip.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_addresses_are_parsed_from_routing_table() {
        let routes = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 0.0.0.0\n        /0 universe UNICAST\n\
                      Local:\n     |-- 10.77.0.0\n        /24 link UNICAST\n     |-- 10.77.0.3\n        /32 host LOCAL\n\
                      \x20    |-- 10.77.0.255\n        /32 link BROADCAST\n           |-- 127.0.0.1\n              /32 host LOCAL\n\
                      \x20          |-- 247.1.2.1\n              /32 host LOCAL\n";
        assert_eq!(external_addresses(routes).collect::<Vec<_>>(), [Ipv4Addr::new(10, 77, 0, 3)]);
        assert_eq!(external_addresses("").count(), 0);
    }

    #[test]
    fn default_route_wins_and_container_bridges_come_last() {
        let trie =
            |ips: &[&str]| ips.iter().flat_map(|ip| ["|-- ", ip, "\n/32 host LOCAL\n"]).collect::<String>();
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
            ib0 00000000 0100000A 0003 0 0 900 00000000 0 0 0\neth0 00000000 FE07A8C0 0003 0 0 100 00000000 0 0 0\n\
            ib0 0000000A 00000000 0001 0 0 0 000000FF 0 0 0\ndocker0 000011AC 00000000 0001 0 0 0 0000FFFF 0 0 0\n\
            eth0 0007A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0\n";
        let ipv6 = "20010db8000000000000000000000001 02 40 00 01 eth0\n20010db8000000000000000000000002 02 40 00 80 eth0\n\
            fe800000000000000000000000000001 02 40 20 80 eth0\n";
        let ranked = |ips: &[&str], ipv6| {
            let found = rank(ipv4_addresses(&trie(ips), routes).chain(ipv6_addresses(ipv6, "")));
            found.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            ranked(&["10.0.0.5", "172.17.0.1", "192.168.7.1"], ipv6),
            "192.168.7.1 10.0.0.5 2001:db8::2"
        );
        assert_eq!(ranked(&["172.17.0.1"], ipv6), "2001:db8::2");
        assert_eq!(ranked(&["172.17.0.1"], ""), "172.17.0.1");
    }

    #[test]
    fn unassigned_address_is_not_local() {
        let documentation = Ipv4Addr::new(192, 0, 2, 1);
        assert!(is_local(Ipv4Addr::LOCALHOST.into()) && !is_local(documentation.into()));
        assert_eq!(source_for("127.0.0.1:7660"), Some(Ipv4Addr::LOCALHOST.into()));
    }
}
