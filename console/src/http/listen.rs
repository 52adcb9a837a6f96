//! Chooses the console's listening address, its accepted host names and its URL.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, ToSocketAddrs};

const PORT: u16 = 7670;
/// How many consecutive ports to try if the default port is in use. Nearby ports keep the URL predictable. If
/// they are all in use too, the console takes any free port.
const FALLBACK_PORTS: u16 = 9;

/// Binds to the `--web` address or to the default address. Returns the listener and the host names that
/// clients may use.
///
/// An explicit port has no fallback: the call fails if that port is in use.
pub(crate) fn listen(web: Option<&str>) -> Result<(TcpListener, Vec<String>), String> {
    let ListenAddress { addr, port, name } =
        web.map_or_else(|| Ok(ListenAddress::default()), ListenAddress::parse)?;
    let ports = match port {
        Some(port) => vec![port],
        None => (PORT..=PORT + FALLBACK_PORTS).chain([0]).collect(),
    };
    let mut in_use = None;
    for port in ports {
        match TcpListener::bind(SocketAddr::new(addr, port)) {
            Ok(listener) => {
                let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
                let names = name.into_iter().chain([host.trim().to_owned()]);
                return Ok((listener, names.filter(|name| !name.is_empty()).collect()));
            }
            Err(e) if e.kind() == ErrorKind::AddrInUse => in_use = Some((port, e)),
            Err(e) => return Err(format!("cannot listen on {}: {e}", SocketAddr::new(addr, port))),
        }
    }
    let (port, e) = in_use.ok_or("no port to listen on")?;
    Err(format!("cannot listen on {}: {e}; omit the port to use a free one", SocketAddr::new(addr, port)))
}

/// Returns the URL at which users reach a server that listens on `addr`.
pub(crate) fn url(addr: SocketAddr, host_names: &[String], has_tls: bool) -> String {
    match host_names.first() {
        _ if !has_tls => format!("http://{addr}/"),
        // Use a host name in the URL instead of an IP address, in two cases:
        // - The user gave a name with `--web`. `host_names` then has two entries: that name, and the
        //   machine's own host name.
        // - The server listens on a wildcard address such as 0.0.0.0.
        Some(name) if host_names.len() > 1 || addr.ip().is_unspecified() => {
            format!("https://{name}:{}/", addr.port())
        }
        _ => format!("https://{addr}/"),
    }
}

/// The parsed value of `--web`.
#[derive(Debug, PartialEq, Eq)]
struct ListenAddress {
    addr: IpAddr,
    port: Option<u16>,
    name: Option<String>,
}

impl Default for ListenAddress {
    fn default() -> Self {
        Self { addr: Ipv4Addr::LOCALHOST.into(), port: None, name: None }
    }
}

impl ListenAddress {
    fn parse(text: &str) -> Result<Self, String> {
        if let Ok(addr) = text.parse::<SocketAddr>() {
            return Ok(Self { addr: addr.ip(), port: Some(addr.port()), name: None });
        }
        if let Ok(addr) = text.trim_matches(['[', ']']).parse() {
            return Ok(Self { addr, port: None, name: None });
        }
        let invalid =
            || format!("--web {text}: invalid address; use a value such as 127.0.0.1 or 10.0.0.1:{PORT}");
        let (name, port) = match text.rsplit_once(':') {
            None => (text, None),
            Some((name, port)) => (name, Some(port.parse().map_err(|_no| invalid())?)),
        };
        let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
        if !is_name {
            return Err(invalid());
        }
        let found = (name, 0).to_socket_addrs().map_err(|e| format!("--web {name}: {e}"))?.next();
        let addr =
            found.ok_or_else(|| format!("--web {name}: the name does not resolve to an address"))?.ip();
        Ok(Self { addr, port, name: Some(name.to_owned()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_address_accepts_host_name_and_optional_port() {
        let expected = |addr: &str, port, name: Option<&str>| {
            Ok(ListenAddress { addr: addr.parse().expect("an address"), port, name: name.map(str::to_owned) })
        };
        assert_eq!(ListenAddress::parse("10.0.0.1"), expected("10.0.0.1", None, None));
        assert_eq!(ListenAddress::parse("10.0.0.1:80"), expected("10.0.0.1", Some(80), None));
        assert_eq!(ListenAddress::parse("[::1]:80"), expected("::1", Some(80), None));
        assert_eq!(
            [ListenAddress::parse("::1"), ListenAddress::parse("[::1]")],
            [(); 2].map(|()| expected("::1", None, None))
        );
        let named = ListenAddress::parse("localhost:81").expect("a name");
        assert!(
            named.addr.is_loopback() && named.port == Some(81) && named.name.as_deref() == Some("localhost")
        );
        for invalid in ["", ":80", "localhost:", "localhost:99999", "http://localhost", "a b"] {
            assert!(ListenAddress::parse(invalid).is_err_and(|why| why.starts_with("--web")), "{invalid}");
        }
    }

    #[test]
    fn busy_port_falls_back_unless_explicit() {
        let (first, _) = listen(Some("127.0.0.1")).expect("listens");
        let (second, names) = listen(Some("127.0.0.1")).expect("listens");
        let port = |of: &TcpListener| of.local_addr().expect("an address").port();
        assert_ne!(port(&first), port(&second));
        assert!(names.iter().all(|name| !name.is_empty()));
        let why = listen(Some(&format!("127.0.0.1:{}", port(&first)))).expect_err("port is in use");
        assert!(why.contains("omit the port"), "{why}");
    }
}
