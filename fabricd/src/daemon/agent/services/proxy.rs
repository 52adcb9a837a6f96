//! Proxies a connection to a service instance. Clients connect to the service's address. Other agents connect
//! to this agent's *gateway* port.
//!
//! A connection to the gateway starts with a handshake:
//!
//! - The connecting agent sends the instance's secret token, which only agents know.
//! - The gateway replies with one byte once the instance has accepted the connection.
//!
//! The connecting agent reads nothing from its client until that reply arrives. If the handshake fails, it
//! can therefore still try another instance.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::sockopt;

use super::relay::relay;
use super::table::{Backend, ConnectionGuard, RoutingTable};

/// The length of an instance's secret token.
pub(super) const TOKEN_BYTES: usize = 32;
/// How long a client's connection waits for a healthy instance.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The delay between two attempts to reach an instance.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The timeout for connecting to another agent's gateway. It can be short, because the kernel accepts
/// connections even on a busy machine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for the token handshake, and for connecting to a local instance.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The TCP keepalive idle time and probe interval for connections between agents.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

pub(super) fn serve_client(table: &RoutingTable, port: u16, client: &TcpStream) -> io::Result<()> {
    let until = Instant::now() + WAIT_MAX;
    while Instant::now() < until {
        match table.choose_backend(port) {
            Backend::Local(attempt, token) => match connect_local(table, token.as_bytes()) {
                Ok((instance, _guard)) => return relay(client, &instance, || true),
                Err(_) => table.mark_unreachable(attempt),
            },
            Backend::Remote(attempt, gateway, token) => match connect_remote(gateway, &token) {
                Ok(instance) => return relay(client, &instance, || table.has_route(port, attempt)),
                Err(_) => table.mark_unreachable(attempt),
            },
            Backend::Unavailable => {}
            Backend::Ended => break,
        }
        thread::sleep(RETRY_DELAY);
    }
    Err(io::ErrorKind::ConnectionRefused.into())
}

pub(super) fn serve_gateway(table: &RoutingTable, mut agent: &TcpStream) -> io::Result<()> {
    let (until, mut token, mut len) = (Instant::now() + HANDSHAKE_TIMEOUT, [0; TOKEN_BYTES], 0);
    while len < TOKEN_BYTES {
        let left = until.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
        agent.set_read_timeout(Some(left))?;
        len += Some(agent.read(&mut token[len..])?)
            .filter(|&read| read > 0)
            .ok_or(io::ErrorKind::UnexpectedEof)?;
    }
    let (instance, _guard) = connect_local(table, &token)?;
    keep_alive(agent)?;
    agent.write_all(b"!")?;
    relay(agent, &instance, || true)
}

fn connect_local<'a>(table: &'a RoutingTable, token: &[u8]) -> io::Result<(TcpStream, ConnectionGuard<'a>)> {
    let guard = table.admit(token).ok_or(io::ErrorKind::ConnectionRefused)?;
    Ok((guard.service.connect(HANDSHAKE_TIMEOUT)?, guard))
}

fn connect_remote(gateway: SocketAddr, token: &str) -> io::Result<TcpStream> {
    let mut instance = TcpStream::connect_timeout(&gateway, CONNECT_TIMEOUT)?;
    instance.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    keep_alive(&instance)?;
    instance.write_all(token.as_bytes())?;
    instance.read_exact(&mut [0])?;
    Ok(instance)
}

fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEP_ALIVE)?;
    Ok(sockopt::set_tcp_keepintvl(stream, KEEP_ALIVE)?)
}
