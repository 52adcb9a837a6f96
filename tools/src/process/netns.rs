//! Network namespaces for the local nodes of `kos up --netns`.
//!
//! A node with the IP address 247.A.B.N runs in the namespace `kos-A-B-N`. A veth link of the same name
//! connects that namespace to the host. The host's end of the link has the address 247.A.B.1.

use crate::cli::{self, Failure, Outcome};
use kos_rpc::MemberEntry;
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Command;

/// The first octet of addresses in these namespaces. It is in a reserved range, so no real machine uses it.
const FIRST_OCTET: u8 = 247;
/// Where `ip` keeps namespaces.
const DIR: &str = "/run/netns";
const CREATE: &str = include_str!("netns/create.sh");
const REMOVE: &str = include_str!("netns/remove.sh");

/// Returns the host's IP address on the virtual network that connects it to the nodes' namespaces. The flag
/// `wanted` says whether the user passed `--netns`.
///
/// - If the local nodes already use namespaces, returns the existing address.
/// - Otherwise, with `--netns`, picks a new address.
/// - Otherwise returns `None`.
pub(crate) fn network(members: &[MemberEntry], wanted: bool) -> Outcome<Option<Ipv4Addr>> {
    // Either all local nodes have namespaces or none does, so checking one is enough.
    let local = members.iter().find(|member| member.state.is_some());
    let known = local.and_then(|member| namespace_of(member.addr)).map(|(_, own)| own);
    if known.is_some() || !wanted {
        return Ok(known);
    }
    if local.is_some() {
        return Err(Failure::new(
            "the existing nodes were created without network namespaces, which cannot be added later; omit --netns",
        ));
    }
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(format!(
            "only root can create network namespaces; run: {}",
            cli::sudo_command()
        )));
    }
    let mut bytes = [0; 2];
    getrandom(&mut bytes, GetRandomFlags::empty())
        .map_err(|errno| Failure::new(format!("cannot get random numbers: {errno}")))?;
    let own = Ipv4Addr::new(FIRST_OCTET, bytes[0], bytes[1], 1);
    // Check that this machine supports network namespaces, by creating one and removing it again. Do this
    // before setting up the nodes, because they cannot be switched to run without namespaces later. The trial
    // uses node ID 0, which no real node has.
    let tried = SocketAddr::from((node_address(own, 0), 0));
    run_inside(tried, || Ok(()))?;
    remove(tried)?;
    Ok(Some(own))
}

/// Returns a node's IP address in the virtual network. The last octet is the node's ID, capped at 255. Nodes
/// with IDs of 255 and above therefore share one address and one namespace.
pub(crate) fn node_address(network: Ipv4Addr, id: u16) -> Ipv4Addr {
    let [first, a, b, _] = network.octets();
    Ipv4Addr::new(first, a, b, u8::try_from(id).unwrap_or(u8::MAX))
}

/// Returns the IP address of `host` if that is the host's end of the links to the namespaces.
pub(crate) fn network_of_host(host: SocketAddr) -> Option<Ipv4Addr> {
    let IpAddr::V4(ip) = host.ip() else { return None };
    matches!(ip.octets(), [FIRST_OCTET, _, _, 1]).then_some(ip)
}

/// Returns whether the node at `addr` is in a namespace from which it reaches the host at `host`.
pub(crate) fn reaches(addr: SocketAddr, host: IpAddr) -> bool {
    namespace_of(addr).is_some_and(|(_, own)| own == host)
}

/// Finds the network namespace of the node with this address. Returns the namespace's name, and the IP
/// address at which the node reaches the host. Returns `None` if the node has no namespace.
fn namespace_of(addr: SocketAddr) -> Option<(String, Ipv4Addr)> {
    let IpAddr::V4(ip) = addr.ip() else { return None };
    let [first, a, b, node] = ip.octets();
    (first == FIRST_OCTET && node != 1)
        .then(|| (format!("kos-{a}-{b}-{node}"), Ipv4Addr::new(first, a, b, 1)))
}

/// Runs `act` in the network namespace of the node at `addr`, if the node uses one. Creates the namespace if
/// it is missing.
pub(crate) fn run_inside<T: Send>(addr: SocketAddr, act: impl FnOnce() -> Outcome<T> + Send) -> Outcome<T> {
    let Some((name, own)) = namespace_of(addr) else { return act() };
    run(CREATE, "make", &[&name, &own.to_string(), &addr.ip().to_string()])?;
    let path = Path::new(DIR).join(name);
    // Enter the namespace in a temporary thread. That affects only this thread and the processes that it
    // starts, so the rest of `kos` stays in the original namespace.
    let moved = || {
        let entered = File::open(&path).and_then(|namespace| {
            Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
        });
        entered.map_err(|error| Failure::io("enter", &path, &error)).and_then(|()| act())
    };
    let done = std::thread::scope(|scope| scope.spawn(moved).join());
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Removes the namespace and veth link of the node at `addr`, if they exist.
pub(crate) fn remove(addr: SocketAddr) -> Outcome<()> {
    namespace_of(addr).map_or(Ok(()), |(name, _)| run(REMOVE, "remove", &[&name]))
}

fn run(script: &str, doing: &str, args: &[&str]) -> Outcome<()> {
    let failed = |why: &str| Failure::new(format!("cannot {doing} the network namespace {}: {why}", args[0]));
    let output = Command::new("sh").args(["-euc", script, "sh"]).args(args).output();
    let output = output.map_err(|error| failed(&format!("sh: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_determines_namespace() {
        let member = |addr: &str, state: Option<&str>| MemberEntry {
            id: 2,
            addr: addr.parse().expect("an address"),
            state: state.map(Into::into),
        };
        let (own, plain) = (member("247.1.2.3:4", Some("/a")), member("127.0.0.1:4", Some("/b")));
        assert_eq!(namespace_of(own.addr), Some(("kos-1-2-3".to_owned(), Ipv4Addr::new(247, 1, 2, 1))));
        assert_eq!(namespace_of(plain.addr), None);
        let known = Some(Ipv4Addr::new(247, 1, 2, 1));
        assert_eq!(known.map(|own| node_address(own, 300)), Some(Ipv4Addr::new(247, 1, 2, 255)));
        let network =
            |members: &[MemberEntry], wanted| network(members, wanted).map_err(|failure| failure.message);
        assert_eq!(network(&[member("10.0.0.1:4", None), own], false), Ok(known));
        assert_eq!(network(&[], false), Ok(None));
        assert!(network(&[plain], true).is_err_and(|line| line.contains("omit --netns")));
    }
}
