//! Maps FUSE opcodes to the call types of the latency metrics.

use kos_types::Ino;
use kos_types::calls::CallKind;

use crate::backend::protocol::{InHeader, opcode};
use crate::fs::InodeDomain;
use crate::metrics::CallTimer;

/// Starts a latency timer for a request. Returns `None` for these requests, which are not measured:
/// - Asynchronous requests.
/// - Blocking lock requests.
/// - Requests for virtual files. Otherwise reading the metrics file would change the metrics.
pub(super) fn begin(header: &InHeader, payload: &[u8]) -> Option<CallTimer> {
    let call = call_of(header.opcode).filter(|_| InodeDomain::of(Ino(header.node)).is_stored())?;
    let bytes = if call == CallKind::Write { payload.len() } else { 0 };
    Some(CallTimer::begin(call, (header.uid, header.pid), header.node, bytes))
}

const fn call_of(op: u32) -> Option<CallKind> {
    Some(match op {
        opcode::FORGET | opcode::BATCH_FORGET | opcode::INTERRUPT | opcode::SETLKW => return None,
        opcode::RELEASE | opcode::RELEASEDIR => return None,
        opcode::LOOKUP => CallKind::Lookup,
        opcode::GETATTR | opcode::STATX => CallKind::Getattr,
        opcode::SETATTR => CallKind::Setattr,
        opcode::OPEN | opcode::OPENDIR => CallKind::Open,
        opcode::CREATE | opcode::TMPFILE | opcode::MKNOD | opcode::MKDIR | opcode::SYMLINK | opcode::LINK => {
            CallKind::Create
        }
        opcode::UNLINK | opcode::RMDIR => CallKind::Remove,
        opcode::RENAME | opcode::RENAME2 => CallKind::Rename,
        opcode::READDIR | opcode::READDIRPLUS => CallKind::List,
        opcode::READ => CallKind::Read,
        opcode::WRITE => CallKind::Write,
        opcode::FLUSH => CallKind::Close,
        opcode::FSYNC | opcode::FSYNCDIR | opcode::SYNCFS => CallKind::Fsync,
        opcode::GETXATTR | opcode::SETXATTR | opcode::LISTXATTR | opcode::REMOVEXATTR => CallKind::Xattr,
        _ => CallKind::Other,
    })
}
