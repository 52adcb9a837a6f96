//! Stores unanswered requests in the arena, so that the next process can replay them after a crash. The
//! kernel does not resend them, but can be asked which are still pending.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use kos_types::{Result, lock};

use crate::arena::{Buf, Buffers, Left};
use crate::pause::UnderWay;
use crate::session::protocol::{Agreed, HEADER_BYTES, Header, args_bytes, opcode};

const PAGE_BYTES: usize = 4096;

/// The position of the opcode in a request's header.
const OPCODE: Range<usize> = 4..8;
/// Overwrites the opcode of a processed FORGET, so that it is not replayed.
const DONE: u32 = 0;

/// Whether an opcode is FORGET or BATCH_FORGET, which take no reply.
const fn is_told(opcode: u32) -> bool {
    matches!(opcode, opcode::FORGET | opcode::BATCH_FORGET)
}

/// The buffer that a thread reads its requests into.
pub(super) struct RequestBuffer {
    buf: Buf,
    begin: usize,
}

impl RequestBuffer {
    /// # Errors
    /// `NoSpace` if the arena is out of request buffers, which the limit on threads should prevent.
    pub(super) fn new(buffers: &Arc<Buffers>, agreed: &Agreed) -> Result<Self> {
        // Align the data of a WRITE to a page. The kernel copies whole pages, and some CPUs copy four times
        // slower to an unaligned destination.
        let head = HEADER_BYTES + args_bytes(opcode::WRITE, agreed);
        let begin = head.wrapping_neg() % PAGE_BYTES;
        // Touch all pages now. A process that is being killed cannot fault pages in, and the kernel fails any
        // request that it cannot copy.
        let pages = vec![0; begin + agreed.buffer_bytes()];
        Ok(Self { buf: Buf::of_request(buffers, begin, &pages)?, begin })
    }

    pub(super) fn bytes(&mut self) -> &mut [u8] {
        &mut self.buf.bytes()[self.begin..]
    }

    /// Marks a FORGET as processed. It has no reply, so the next process could not learn this from the
    /// kernel.
    pub(super) fn done(&mut self, opcode: u32) {
        if is_told(opcode) {
            self.bytes()[OPCODE].fill(0);
        }
    }
}

/// State that lives until a request is answered. It holds a copy of a parked request, whose read buffer is
/// reused.
#[derive(Debug, Default)]
pub(super) struct Unanswered {
    kept: Mutex<Option<Buf>>,
    _under_way: Option<UnderWay>,
}

impl Unanswered {
    pub(super) fn new(under_way: Option<UnderWay>) -> Self {
        Self { kept: Mutex::default(), _under_way: under_way }
    }

    /// Copies `request` into the arena until this value is dropped.
    ///
    /// # Errors
    /// `NoSpace` if the arena has no free buffer.
    pub(super) fn keep(&self, buffers: &Arc<Buffers>, request: &[u8]) -> Result<()> {
        let kept = Buf::of_request(buffers, 0, request)?;
        *lock(&self.kept) = Some(kept);
        Ok(())
    }
}

/// A request that an earlier process left unanswered.
#[derive(Debug)]
pub(super) struct Inherited {
    buf: Buf,
    begin: usize,
    pub(super) header: Header,
}

impl Inherited {
    /// Parses an inherited buffer. Returns `None` if the request is incomplete, already processed, or an
    /// obsolete INTERRUPT.
    pub(super) fn new(left: Left) -> Option<Self> {
        let begin = left.off as usize;
        let header = Header::decode(left.buf.get(begin..)?).ok()?;
        let is_whole = left.buf.len() - begin >= header.len as usize;
        let is_due = !matches!(header.opcode, DONE | opcode::INTERRUPT);
        (is_whole && is_due).then_some(Self { buf: left.buf, begin, header })
    }

    /// Whether this is a FORGET or BATCH_FORGET, which takes no reply.
    pub(super) const fn is_told(&self) -> bool {
        is_told(self.header.opcode)
    }

    /// Returns the whole request, including its header.
    pub(super) fn request(&self) -> &[u8] {
        &self.buf[self.begin..][..self.header.len as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arena::Arena;

    fn request(opcode: u32, unique: u64) -> Vec<u8> {
        let len = HEADER_BYTES as u32 + 8;
        let mut bytes = [len.to_ne_bytes(), opcode.to_ne_bytes()].concat();
        bytes.extend(unique.to_ne_bytes());
        bytes.resize(len as usize, 7);
        bytes
    }

    #[test]
    fn the_next_process_finds_what_has_no_answer() {
        let arena = Arena::new().expect("arena");
        let buffers = Buffers::new(Arc::clone(&arena));
        let [read, kept, answered] = [Unanswered::default(), Unanswered::default(), Unanswered::default()];
        // A thread's buffer is larger than the request, and contains leftovers from earlier requests.
        let mut room = vec![9; 100];
        room.extend([request(opcode::READ, 2), vec![9; 100]].concat());
        *lock(&read.kept) = Some(Buf::of_request(&buffers, 100, &room).expect("room"));
        kept.keep(&buffers, &request(opcode::WRITE, 4)).expect("room");
        answered.keep(&buffers, &request(opcode::WRITE, 6)).expect("room");
        drop(answered);
        let told = Unanswered::default();
        told.keep(&buffers, &request(opcode::FORGET, 8)).expect("room");
        let agreed = Agreed::default();
        let mut done = RequestBuffer::new(&buffers, &agreed).expect("room");
        let forget = request(opcode::BATCH_FORGET, 10);
        done.bytes()[..forget.len()].copy_from_slice(&forget);
        done.done(opcode::BATCH_FORGET);

        let next = Buffers::new(arena);
        assert_eq!(next.left().len(), 0, "no buffer holds file data");
        let mut found: Vec<_> = next.unanswered().into_iter().filter_map(Inherited::new).collect();
        found.sort_by_key(|request| request.header.unique);
        let found: Vec<_> = found.iter().map(Inherited::request).collect();
        assert_eq!(found, [request(opcode::READ, 2), request(opcode::WRITE, 4), request(opcode::FORGET, 8)]);
        // A killed process runs no destructors.
        std::mem::forget(([read, kept, told], done));
    }
}
