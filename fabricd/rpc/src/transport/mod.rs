//! Moves framed messages between processes.
//!
//! - `stream` hides whether a connection is a Unix socket or TLS.
//! - `dialer` opens TCP connections that another thread can abort.
//! - `preamble` checks that both ends use the same protocol.
//! - `frame` delimits messages and bounds their size.
//! - `duplex` supports connections on which either end can send at any time.
//! - The `tls_*` modules perform the handshake and encrypt records.
//! - `rdma` can carry a connection's TLS records in place of TCP.

pub(crate) mod backoff;
pub(crate) mod buffers;
mod cipher;
pub(crate) mod connect_error;
pub(crate) mod dialer;
pub(crate) mod duplex;
pub(crate) mod frame;
pub(crate) mod preamble;
pub(crate) mod progress;
pub(crate) mod rdma;
pub(crate) mod socket;
pub(crate) mod stream;
pub(crate) mod tls_handshake;
pub(crate) mod tls_records;
pub(crate) mod tls_stream;
