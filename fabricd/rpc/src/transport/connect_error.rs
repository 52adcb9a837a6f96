//! The reasons why an attempt to connect fails, which tell the caller whether to retry.

use std::io::{self, ErrorKind};

use kos_types::{Error, Kind};

/// Why a connection attempt failed, which determines whether to retry.
#[derive(Debug)]
pub enum ConnectError {
    /// No server is listening on the Unix socket. A server may start later.
    NoServer(String),
    /// A temporary failure, such as an overloaded or unreachable server.
    Temporary(String),
    /// A permanent failure, which a retry cannot fix.
    Permanent(Error),
}

impl ConnectError {
    /// Classifies a server's rejection as permanent or temporary.
    pub(crate) fn from_rejection(kind: Kind, why: String) -> Self {
        match kind {
            Kind::NotPermitted | Kind::Invalid => Self::Permanent(Error::new(kind, why)),
            _ => Self::Temporary(why),
        }
    }

    /// Classifies a network error. A TLS failure is permanent, and any other error is temporary.
    pub(crate) fn from_network_error(e: &io::Error) -> Self {
        if e.kind() == ErrorKind::InvalidData {
            let what = format!(
                "this machine and the server are not in the same cluster ({e}); run `kos join` to join it. \
                 A machine that was removed from the cluster needs `kos down --wipe` first"
            );
            return Self::Permanent(Error::new(Kind::NotPermitted, what));
        }
        Self::Temporary(e.to_string())
    }
}
