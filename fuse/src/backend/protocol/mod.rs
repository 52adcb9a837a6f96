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
mod fixed_reply;
pub(crate) mod init;
pub(crate) mod listing;
pub(crate) mod notify;
mod operation;
pub(crate) mod reply;
mod request;
pub(crate) mod ring;
#[cfg(test)]
mod tests;

pub(crate) use self::cursor::{Fault, Malformed};
pub(crate) use self::decode::decode;
pub(crate) use self::fixed_reply::FixedReply;
pub(crate) use self::init::{InitConfig, InitIn, InitVersionError, Negotiated, flag, negotiate};
pub(crate) use self::listing::{DirentWriter, FuseDirent};
pub(crate) use self::operation::{Forgets, LockIn, Operation, Setattr, TimeSet};
pub(crate) use self::reply::{FuseAttr, OUT_HEADER_BYTES, OutHeader};
pub(crate) use self::request::{HEADER_BYTES, InHeader, UNIQUE_RESEND, args_bytes, opcode, split};
