//! The plain TCP server and client with which kosfs is compared.
//!
//! A client first sends the server's random token, which only the jobs of this run can read. It then asks for
//! one page at a time, or for an endless stream. The server sends only filler bytes, and ends with its job.

use super::plan::{MIB, THREADS_MAX};
use crate::cli::print_error;
use rustix::rand::{GetRandomFlags, getrandom};
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

pub(super) const PAGE: usize = 4096;
pub(super) const SEND_PAGE: u8 = 1;
pub(super) const SEND_STREAM: u8 = 2;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const IO_TIMEOUT: Duration = Duration::from_secs(60);

type Token = [u8; 16];

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Server {
    address: SocketAddr,
    token: Token,
}

impl Server {
    /// Listens on a free port, and serves at most `THREADS_MAX` connections at once until the process exits.
    pub(super) fn start(ip: IpAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((ip, 0))?;
        let server = Self { address: listener.local_addr()?, token: random_bytes()? };
        for _ in 0..THREADS_MAX {
            let listener = listener.try_clone()?;
            thread::Builder::new().spawn(move || {
                loop {
                    match listener.accept() {
                        // A client ends a measurement by disconnecting, and reports any other error itself.
                        Ok((stream, _)) => drop(server.serve(stream)),
                        Err(error) => return print_error(format!("cannot accept a connection: {error}")),
                    }
                }
            })?;
        }
        Ok(server)
    }

    fn serve(self, mut stream: TcpStream) -> io::Result<()> {
        configure(&stream)?;
        let (mut token, mut request) = (Token::default(), [0]);
        stream.read_exact(&mut token)?;
        if token != self.token {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let filler = vec![1; MIB as usize];
        loop {
            stream.read_exact(&mut request)?;
            match request {
                [SEND_PAGE] => stream.write_all(&filler[..PAGE])?,
                [SEND_STREAM] => loop {
                    stream.write_all(&filler)?;
                },
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    pub(super) fn connect(self) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect_timeout(&self.address, CONNECT_TIMEOUT)
            .map_err(|error| io::Error::other(format!("cannot connect to {}: {error}", self.address)))?;
        configure(&stream)?;
        stream.write_all(&self.token)?;
        Ok(stream)
    }
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))
}

pub(super) fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    // The kernel always fills a buffer of this size completely.
    const { assert!(N <= 256) };
    let mut bytes = [0; N];
    getrandom(&mut bytes[..], GetRandomFlags::empty())?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_client_with_the_token_is_served() {
        let server = Server::start([127, 0, 0, 1].into()).expect("listen");
        let ask = |server: Server| {
            let mut stream = server.connect().expect("connect");
            stream.write_all(&[SEND_PAGE]).and_then(|()| stream.read_exact(&mut [0]))
        };
        assert!(ask(Server { token: server.token.map(|byte| !byte), ..server }).is_err());
        ask(server).expect("a page");
    }
}
