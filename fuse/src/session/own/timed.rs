//! Maps FUSE opcodes to the call types of the latency metrics.

use kos_types::Ino;
use kos_types::calls::Call;

use crate::fs::Place;
use crate::meter::Timed;
use crate::session::protocol::{Header, opcode};

/// Starts a latency timer for a request. Returns `None` for asynchronous requests and blocking lock requests,
/// and for virtual files, so that reading the metrics does not change them.
pub(super) fn begin(header: &Header, payload: &[u8]) -> Option<Timed> {
    let call = call_of(header.opcode).filter(|_| Place::of(Ino(header.node)).is_stored())?;
    let bytes = if call == Call::Write { payload.len() } else { 0 };
    Some(Timed::begin(call, header.uid, header.node, bytes))
}

const fn call_of(op: u32) -> Option<Call> {
    Some(match op {
        opcode::FORGET | opcode::BATCH_FORGET | opcode::INTERRUPT | opcode::SETLKW => return None,
        opcode::RELEASE | opcode::RELEASEDIR => return None,
        opcode::LOOKUP => Call::Lookup,
        opcode::GETATTR | opcode::STATX => Call::Getattr,
        opcode::SETATTR => Call::Setattr,
        opcode::OPEN | opcode::OPENDIR => Call::Open,
        opcode::CREATE | opcode::TMPFILE | opcode::MKNOD | opcode::MKDIR | opcode::SYMLINK | opcode::LINK => {
            Call::Create
        }
        opcode::UNLINK | opcode::RMDIR => Call::Remove,
        opcode::RENAME | opcode::RENAME2 => Call::Rename,
        opcode::READDIR | opcode::READDIRPLUS => Call::List,
        opcode::READ => Call::Read,
        opcode::WRITE => Call::Write,
        opcode::FLUSH => Call::Close,
        opcode::FSYNC | opcode::FSYNCDIR | opcode::SYNCFS => Call::Fsync,
        opcode::GETXATTR | opcode::SETXATTR | opcode::LISTXATTR | opcode::REMOVEXATTR => Call::Xattr,
        _ => Call::Other,
    })
}
