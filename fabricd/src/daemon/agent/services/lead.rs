//! Leads a connection to a copy: from a service's address, and from another agent that has come to the gate.
//!
//! At a gate one says the copy's word, which only agents are told, and hears one byte once the copy has taken the connection. Until
//! then nothing of the client is read, so another copy can be tried.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::sockopt;

use super::relay::relay;
use super::table::{Next, Table, Visit};

/// Of a copy's word.
pub(super) const WORD_BYTES: usize = 32;
/// For a healthy copy.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(20);
/// For another machine to take a connection: its kernel does, however busy it is.
const CONNECTED: Duration = Duration::from_secs(1);
/// For each further step.
const PATIENCE: Duration = Duration::from_secs(5);
/// Between questions whether a silent machine is still there.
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
