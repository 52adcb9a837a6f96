//! A codec for the FUSE wire protocol, versions 7.31 to 7.45. It does no I/O, knows nothing about the
//! filesystem, and must handle arbitrary input.
//!
//! `init` negotiates the connection. `request` and `decode` turn bytes into an `Operation`. `reply`,
//! `listing` and `notify` encode messages to the kernel, and `ring` defines the io_uring layout. Integers are
//! in native byte order.
//!
//! This folder may depend only on std, because the fuzzer builds it on its own.
#![allow(dead_code, unused_imports, reason = "the backends use only part of the protocol")]

mod cursor;
mod decode;
mod extension;
pub(crate) mod init;
pub(crate) mod listing;
pub(crate) mod notify;
mod operation;
pub(crate) mod reply;
mod request;
pub(crate) mod ring;
mod small;
#[cfg(test)]
mod tests;

pub(crate) use self::cursor::{Fault, Malformed};
pub(crate) use self::decode::decode;
pub(crate) use self::init::{Agreed, InitIn, Refused, Wanted, agree, flag};
pub(crate) use self::listing::{Listing, Name};
pub(crate) use self::operation::{Forgets, Lock, Operation, Setattr, TimeSet};
pub(crate) use self::reply::{Attr, OUT_HEADER_BYTES, OutHeader};
pub(crate) use self::request::{HEADER_BYTES, Header, UNIQUE_RESEND, args_bytes, opcode, split};
pub(crate) use self::small::Small;
