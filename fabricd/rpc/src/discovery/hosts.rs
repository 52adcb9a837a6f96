//! Parses and resolves host lists of the form `HOST[:PORT],…`. A client can find the leader through any
//! reachable host in the list.

use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::{fmt, io};

use crate::limits::PORT;

/// The maximum number of hosts in a list. All hosts are contacted in parallel, each on its own thread.
const HOSTS_MAX: usize = 16;
/// The maximum length of a host name, as in the Linux kernel.
const NAME_BYTES_MAX: usize = 64;

/// Normalizes a host list to `HOST:PORT,…` by adding the default port and removing duplicates.
///
/// # Errors
/// A message for the user if the list is invalid.
pub fn normalize_hosts(text: &str) -> Result<String, String> {
    let mut hosts: Vec<String> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let host = normalize_host(part)?;
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    match hosts.len() {
        0 => Err("no host was given".to_owned()),
        1..=HOSTS_MAX => Ok(hosts.join(",")),
        _ => Err(format!("at most {HOSTS_MAX} hosts may be given")),
    }
}

fn normalize_host(text: &str) -> Result<String, String> {
    let (name, port) =
        if let Some((name, port)) = text.strip_prefix('[').and_then(|text| text.split_once(']')) {
            if name.parse::<Ipv6Addr>().is_err() {
                return Err(format!("{text}: only an IPv6 address may be in brackets"));
            }
            (format!("[{name}]"), port)
        } else if text.parse::<Ipv6Addr>().is_ok() {
            return Err(format!("{text}: write an IPv6 address in brackets, as [{text}]"));
        } else {
            let (name, port) = text.split_at(text.find(':').unwrap_or(text.len()));
            let is_name = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            if name.is_empty() || !name.chars().all(is_name) {
                return Err(format!("{text} is not a valid host name or address"));
            }
            (name.to_owned(), port)
        };
    let port = match port {
        "" | ":" => Some(PORT),
        port => port.strip_prefix(':').and_then(|port| port.parse().ok()).filter(|port| *port > 0),
    };
    port.map(|port| format!("{name}:{port}")).ok_or_else(|| format!("{text}: expected HOST or HOST:PORT"))
}

/// Returns this machine's host name. Falls back to the string "node" if the host name is not usable as a file
/// name.
#[must_use]
pub fn local_hostname() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if is_valid_hostname(&name) { name } else { "node".to_owned() }
}

/// Whether a host name is safe to display and to use as a file name.
pub(crate) fn is_valid_hostname(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.chars().all(|c| !c.is_whitespace() && !c.is_control() && c != '/')
}

/// Resolves `HOST:PORT` to at least one socket address.
pub(crate) fn resolve_host(host: &str) -> io::Result<Vec<SocketAddr>> {
    let named = |why: &dyn fmt::Display, kind| io::Error::new(kind, format!("{host}: {why}"));
    let found: Vec<_> = host.to_socket_addrs().map_err(|e| named(&e, e.kind()))?.collect();
    if found.is_empty() {
        Err(named(&"the host name does not resolve to an address", io::ErrorKind::NotFound))
    } else {
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_lists_are_normalized_or_rejected() {
        for (text, whole) in [
            ("a", "a:7660"),
            ("a,b:7661,c", "a:7660,b:7661,c:7660"),
            (" a, b.lan , 10.0.0.3:,", "a:7660,b.lan:7660,10.0.0.3:7660"),
            ("[fe80::1],[::1]:9,a:7660,a", "[fe80::1]:7660,[::1]:9,a:7660"),
        ] {
            assert_eq!(normalize_hosts(text).as_deref(), Ok(whole), "{text}");
        }
        for (wrong, why) in [
            ("", "no host"),
            (" , ", "no host"),
            ("fe80::1", "[fe80::1]"),
            ("a,fe80::1", "[fe80::1]"),
            ("[a]", "brackets"),
            ("[::1", "not a valid host"),
            ("[::1]9", ":PORT"),
            ("a:b", ":PORT"),
            ("a:0", ":PORT"),
            ("a,b:99999", "b:99999"),
            ("a b", "not a valid host"),
            ("/a", "not a valid host"),
        ] {
            assert!(normalize_hosts(wrong).is_err_and(|message| message.contains(why)), "{wrong}");
        }
        let many = |count: usize| normalize_hosts(&(0..count).map(|n| format!("h{n},")).collect::<String>());
        assert!(many(HOSTS_MAX).is_ok() && many(HOSTS_MAX + 1).is_err());
    }
}
