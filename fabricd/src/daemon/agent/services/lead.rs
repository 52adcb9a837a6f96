//! Proxies a connection to a service instance, either from a client at the service's address or from another
//! agent at this agent's gateway port.
//!
//! To use a gateway, an agent sends the instance's secret token, which only agents know. It receives one byte
//! once the instance has accepted the connection. No client data is read before that, so a failed attempt can
//! be retried with another instance.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::sockopt;

use super::relay::relay;
use super::table::{Next, Table, Visit};

/// The length of an instance's secret token.
pub(super) const WORD_BYTES: usize = 32;
/// How long a client's connection waits for a healthy instance.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The delay between two attempts to reach an instance.
const PAUSE: Duration = Duration::from_millis(20);
/// The timeout for connecting to another agent's gateway. It can be short, because the kernel accepts
/// connections even on a busy machine.
const CONNECTED: Duration = Duration::from_secs(1);
/// The timeout for the token handshake, and for connecting to a local instance.
const PATIENCE: Duration = Duration::from_secs(5);
/// The TCP keepalive idle time and probe interval for connections between agents.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

pub(super) fn from_front(table: &Table, port: u16, client: &TcpStream) -> io::Result<()> {
    let until = Instant::now() + WAIT_MAX;
    while Instant::now() < until {
        match table.next(port) {
            Next::Own(attempt, word) => match enter(table, word.as_bytes()) {
                Ok((copy, _visit)) => return relay(client, &copy, || true),
                Err(_) => table.shun(attempt),
            },
            Next::Far(attempt, gate, word) => match knock(gate, &word) {
                Ok(copy) => return relay(client, &copy, || table.has(port, attempt)),
                Err(_) => table.shun(attempt),
            },
            Next::Nobody => {}
            Next::Over => break,
        }
        thread::sleep(PAUSE);
    }
    Err(io::ErrorKind::ConnectionRefused.into())
}

pub(super) fn from_gate(table: &Table, mut agent: &TcpStream) -> io::Result<()> {
    let (until, mut word, mut len) = (Instant::now() + PATIENCE, [0; WORD_BYTES], 0);
    while len < WORD_BYTES {
        let left = until.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
        agent.set_read_timeout(Some(left))?;
        len += Some(agent.read(&mut word[len..])?)
            .filter(|&read| read > 0)
            .ok_or(io::ErrorKind::UnexpectedEof)?;
    }
    let (copy, _visit) = enter(table, &word)?;
    keep_alive(agent)?;
    agent.write_all(b"!")?;
    relay(agent, &copy, || true)
}

fn enter<'a>(table: &'a Table, word: &[u8]) -> io::Result<(TcpStream, Visit<'a>)> {
    let visit = table.visit(word).ok_or(io::ErrorKind::ConnectionRefused)?;
    Ok((visit.service.connect(PATIENCE)?, visit))
}

fn knock(gate: SocketAddr, word: &str) -> io::Result<TcpStream> {
    let mut copy = TcpStream::connect_timeout(&gate, CONNECTED)?;
    copy.set_read_timeout(Some(PATIENCE))?;
    keep_alive(&copy)?;
    copy.write_all(word.as_bytes())?;
    copy.read_exact(&mut [0])?;
    Ok(copy)
}

fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEP_ALIVE)?;
    Ok(sockopt::set_tcp_keepintvl(stream, KEEP_ALIVE)?)
}
