//! Finds the leader for a joining machine, which has no certificate yet.

use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result};
use rustls::ClientConfig;

use crate::auth::certificate::{ANY_NODE_ID, name_of};
use crate::discovery::leader_redirect;
use crate::limits::{CONNECT_TIMEOUT, FRAME_DEADLINE};
use crate::transport::tls_stream::TlsStream;

/// The timeout for one search through a list of hosts. It allows for slow DNS lookups.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request waits for a leader to be elected.
pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two searches during an election.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Returns a TLS connection to the leader of the cluster that `hosts` belong to. Waits for an election if a node
/// responds but cannot name a working leader.
pub(super) fn connect_to_leader(hosts: &str, config: &Arc<ClientConfig>) -> Result<TlsStream> {
    let until = Instant::now() + ELECTION_TIMEOUT;
    loop {
        let is_last = Instant::now() >= until;
        let failures = match search(hosts, config)? {
            Ok(tls) => return Ok(tls),
            Err(failures) => failures,
        };
        if is_last || failures.iter().all(|(_, e)| e.kind() != ErrorKind::NotConnected) {
            let why: Vec<_> = failures.iter().map(|(host, e)| format!("{host}: {e}")).collect();
            return Err(Error::new(Kind::Io, why.join("; ")));
        }
        thread::sleep(RETRY_PAUSE);
    }
}

/// The connection to the leader, or else each host with its error.
type SearchOutcome = std::result::Result<TlsStream, Vec<(String, io::Error)>>;

/// Contacts all `hosts` in parallel, following redirects, and returns the first TLS connection to the leader.
fn search(hosts: &str, config: &Arc<ClientConfig>) -> Result<SearchOutcome> {
    let (sender, results) = mpsc::channel();
    let mut left: Vec<_> = hosts.split(',').collect();
    for host in left.clone() {
        let (host, config, sender) = (host.to_owned(), Arc::clone(config), sender.clone());
        let name = name_of(ANY_NODE_ID)?;
        let visit = move || {
            let handshake =
                |host: &str| TlsStream::connect(connect(host)?, &config, name.clone(), FRAME_DEADLINE);
            let tls = match handshake(&host) {
                Err(e) if e.kind() == ErrorKind::NotConnected => connect(&host)
                    .and_then(leader_redirect::query_leader)
                    .and_then(|leader| handshake(&leader.to_string()))
                    .map_err(retryable),
                tls => tls,
            };
            // The receiver is gone if another thread reached the leader first.
            drop(sender.send((host, tls)));
        };
        thread::Builder::new().name("join".into()).spawn(visit).map_err(|e| Error::io("thread", &e))?;
    }
    let until = Instant::now() + SEARCH_TIMEOUT;
    let mut failures = Vec::new();
    while !left.is_empty() {
        match results.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok((_, Ok(tls))) => return Ok(Ok(tls)),
            Ok((host, Err(e))) => {
                left.retain(|other| *other != host);
                failures.push((host, e));
            }
            Err(_) => {
                failures.extend(left.drain(..).map(|host| (host.to_owned(), ErrorKind::TimedOut.into())))
            }
        }
    }
    Ok(Err(failures))
}

/// Marks the failure of a redirect as retryable, because a node names a failed leader until the election has ended.
/// A TLS error, such as the certificate of another cluster, is final.
fn retryable(error: io::Error) -> io::Error {
    if error.kind() == ErrorKind::InvalidData {
        error
    } else {
        io::Error::new(ErrorKind::NotConnected, error)
    }
}

/// Connects to the first address of `HOST:PORT` that answers.
fn connect(host: &str) -> io::Result<TcpStream> {
    let mut failed = io::Error::new(ErrorKind::NotFound, "the host name does not resolve to an address");
    for addr in host.to_socket_addrs()? {
        match TcpStream::connect_timeout(&addr, CONNECT_TIMEOUT) {
            Ok(socket) => return Ok(socket),
            Err(e) => failed = e,
        }
    }
    Err(failed)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use super::*;
    use crate::auth::pinning::{self, Pin};

    /// The fatal TLS alerts `no_application_protocol`, which a follower sends, and `access_denied`.
    const NOT_LEADER: [u8; 7] = [21, 3, 3, 0, 2, 2, 120];
    const DENIED: [u8; 7] = [21, 3, 3, 0, 2, 2, 49];

    #[test]
    fn the_search_is_repeated_until_a_node_gives_a_final_answer() {
        let bind = || TcpListener::bind("127.0.0.1:0").expect("binds");
        let (node, stopped_leader) = (bind(), bind().local_addr().expect("an address"));
        let host = node.local_addr().expect("an address").to_string();
        let server = thread::spawn(move || {
            let accept = || node.accept().expect("accepts").0;
            let refuse = |alert: [u8; 7]| {
                let mut stream = accept();
                assert!(stream.read(&mut [0; 16 << 10]).expect("reads") > 0);
                stream.write_all(&alert).expect("writes");
                stream
            };
            for leader in [None, Some(stopped_leader)] {
                let _refused = refuse(NOT_LEADER);
                assert!(leader_redirect::serve_if_requested(&accept(), || leader).expect("replies"));
            }
            refuse(DENIED)
        });
        let config =
            Arc::new(pinning::client_config(Pin::Authority(Default::default())).expect("a configuration"));
        let why = connect_to_leader(&host, &config).map(drop).expect_err("no leader").to_string();
        assert!(why.contains("AccessDenied"), "{why}");
        server.join().expect("the node has answered");
    }
}
