//! Fuzzes the FUSE wire protocol, and checks these properties:
//! - Any input decodes to either a request or an error.
//! - Decoded names are slices of the request's buffer.
//! - `INIT` negotiates only features that both sides support.

use crate::protocol::reply::{EntryOut, FuseAttr};
use crate::protocol::{
    DirentWriter, FuseDirent, HEADER_BYTES, InHeader, InitConfig, InitIn, InitVersionError, Malformed,
    Negotiated, Operation, TimeSet, args_bytes, decode, flag, init, negotiate, opcode, ring, split,
};

use crate::input::Input;

/// Size of the argument area of an io_uring entry.
const OP_IN: usize = ring::PART_BYTES;

pub(crate) fn run(data: &[u8]) {
    let mut input = Input(data);
    match input.below(4) {
        0 => terms(&mut input),
        1 => listing(&mut input),
        2 => device(&mut input),
        _ => entry(&mut input),
    }
}

fn negotiated(input: &mut Input<'_>) -> Negotiated {
    let flags = if input.below(2) == 0 { 0 } else { flag::SETXATTR_EXT };
    Negotiated { minor: 45, flags, max_write: 4096, max_readahead: 0, max_pages: 32 }
}

/// Builds a FUSE request header from the fuzzer's input, and decodes it. The input is adjusted to favour
/// known opcodes and short request extensions. Otherwise almost no input would be a valid request.
fn header(input: &mut Input<'_>) -> Result<InHeader, Malformed> {
    let mut bytes = [0; HEADER_BYTES];
    let given = input.bytes(HEADER_BYTES);
    bytes[..given.len()].copy_from_slice(given);
    let mut header = InHeader::decode(&bytes)?;
    assert!(header.len as usize >= HEADER_BYTES);
    if header.opcode & 0x80 == 0 {
        header.opcode &= 0x3f;
        header.extensions = if input.below(4) == 0 { 8 * (header.extensions & 7) } else { 0 };
    }
    Ok(header)
}

/// Decodes a request in the layout that `/dev/fuse` delivers.
fn device(input: &mut Input<'_>) {
    let negotiated = negotiated(input);
    let Ok(header) = header(input) else { return };
    let body = input.bytes(usize::MAX);
    let Ok((args, payload)) = split(header.opcode, body, &negotiated) else {
        assert!(body.len() < args_bytes(header.opcode, &negotiated));
        return;
    };
    assert_eq!(args.len() + payload.len(), body.len());
    let result = decode(&header, args, payload, &negotiated);
    check(&header, payload, &result);
    // In an io_uring entry, leftover bytes after the arguments must not affect decoding.
    let mut op_in = [0xa5; OP_IN];
    op_in[..args.len()].copy_from_slice(args);
    assert_eq!(decode(&header, &op_in, payload, &negotiated), result);
}

/// Decodes a request in the io_uring layout, but with an argument area of arbitrary length.
fn entry(input: &mut Input<'_>) {
    let negotiated = negotiated(input);
    let Ok(header) = header(input) else { return };
    let args = input.text();
    let payload = input.bytes(usize::MAX);
    if let Ok(entry) = ring::RingEntryHeader::decode(payload) {
        let again = ring::RingEntryHeader::decode(&entry.encode());
        assert_eq!(again, Ok(entry));
    }
    let result = decode(&header, args, payload, &negotiated);
    check(&header, payload, &result);
    if args.len() < args_bytes(header.opcode, &negotiated) {
        assert!(result.is_err());
    }
}

fn check(header: &InHeader, payload: &[u8], result: &Result<Operation<'_>, Malformed>) {
    let Ok(operation) = result else {
        assert!(!result.as_ref().expect_err("it is one").to_string().is_empty());
        return;
    };
    assert!(header.extensions as usize <= payload.len(), "extensions are within");
    let plain = payload.len() - header.extensions as usize;
    let of_payload = Payload(&payload[..plain]);
    match operation {
        Operation::Lookup { name }
        | Operation::Unlink { name }
        | Operation::Rmdir { name }
        | Operation::Link { name, .. }
        | Operation::Mknod { name, .. }
        | Operation::Mkdir { name, .. }
        | Operation::Create { name, .. }
        | Operation::Removexattr { name }
        | Operation::Getxattr { name, .. } => of_payload.is_all(&[name]),
        Operation::Symlink { name, target: other, .. } | Operation::Rename { name, new_name: other, .. } => {
            of_payload.is_all(&[name, other]);
        }
        Operation::Setxattr { name, value, .. } => {
            of_payload.name(name);
            assert_eq!(name.len() + 1 + value.len(), plain);
        }
        Operation::Write { data, .. } | Operation::Ioctl { data, .. } => assert_eq!(data.len(), plain),
        Operation::NotifyReply { data, .. } => assert_eq!(data.len() + 40, plain),
        Operation::BatchForget(forgets) => {
            assert_eq!(forgets.len() * 16, plain);
            assert_eq!(forgets.clone().count(), forgets.len());
        }
        Operation::Setattr(set) => {
            assert!(set.ctime.is_none_or(|(_, nanos)| nanos < 1_000_000_000));
            for time in [set.atime, set.mtime].into_iter().flatten() {
                assert!(matches!(time, TimeSet::Now | TimeSet::At(_, 0..1_000_000_000)));
            }
        }
        Operation::Unknown(op) => assert_eq!(*op, header.opcode),
        Operation::Tmpfile { .. } => {
            assert_eq!(payload[..plain].iter().position(|b| *b == 0), Some(plain - 1))
        }
        _ => assert_eq!(plain, 0, "nothing that is lost: {operation:?}"),
    }
    let known = (opcode::LOOKUP..=opcode::COPY_FILE_RANGE_64).contains(&header.opcode);
    assert!(known || matches!(operation, Operation::Unknown(_)));
}

/// The payload of a FUSE request. Every name decoded from the request must be a slice of this payload.
struct Payload<'a>(&'a [u8]);

impl Payload<'_> {
    fn name(&self, name: &[u8]) {
        assert!(!name.is_empty() && !name.contains(&0));
        assert!(self.0.as_ptr_range().contains(&name.as_ptr()), "points into the payload");
    }

    /// Asserts that the names and their NUL terminators fill the payload exactly.
    fn is_all(&self, names: &[&[u8]]) {
        names.iter().for_each(|name| self.name(name));
        assert_eq!(names.iter().map(|name| name.len() + 1).sum::<usize>(), self.0.len());
    }
}

fn terms(input: &mut Input<'_>) {
    let wanted = InitConfig {
        flags: input.u64(),
        max_write: input.u64() as u32,
        max_readahead: input.u64() as u32,
        max_pages: input.u64() as u16,
        max_background: input.u64() as u16,
        max_stack_depth: input.u8().into(),
        ..InitConfig::default()
    };
    let Ok(kernel) = InitIn::decode(input.bytes(64)) else { return };
    match negotiate(&kernel, &wanted) {
        Ok((negotiated, answer)) => {
            assert_eq!(answer.len(), 64);
            assert!(
                (init::MINOR_MIN..=init::MINOR).contains(&negotiated.minor)
                    && negotiated.minor <= kernel.minor
            );
            assert_eq!(negotiated.flags & !kernel.flags, 0, "what is not offered");
            assert_eq!(negotiated.flags & !(wanted.flags | flag::INIT_EXT), 0, "what is not wanted");
            assert_eq!(negotiated.missing_flags(&wanted) & negotiated.flags, 0);
            assert!(negotiated.flags >> 32 == 0 || negotiated.has(flag::INIT_EXT));
            assert!(negotiated.max_readahead <= kernel.max_readahead && negotiated.max_pages > 0);
            assert!(negotiated.buffer_bytes() >= 8192 && negotiated.ring_payload_bytes(4096) >= 8192);
        }
        Err(InitVersionError::Newer(answer)) => assert!(answer.len() == 64 && kernel.major > init::MAJOR),
        Err(InitVersionError::Older(major, minor)) => {
            assert!((major, minor) < (init::MAJOR, init::MINOR_MIN))
        }
    }
}

/// Encodes a directory listing, then parses it as the kernel would and compares the entries.
fn listing(input: &mut Input<'_>) {
    let mut buffer = vec![0xa5; usize::from(input.u8()) * 4];
    let plus = input.below(2) == 0;
    let head = if plus { 152 } else { 24 };
    let entry = EntryOut {
        attr: FuseAttr { ino: 7, ..FuseAttr::default() },
        generation: 0,
        entry_ttl: std::time::Duration::ZERO,
        attr_ttl: std::time::Duration::ZERO,
    };
    let mut list = DirentWriter::new(&mut buffer);
    let mut kept = Vec::new();
    while !input.is_empty() {
        let name = input.text();
        let of = FuseDirent { ino: input.u8().into(), next: kept.len() as u64, mode: 0o100_644, name };
        let is_full = if plus { list.add_plus(&of, Some(&entry)) } else { list.add(&of) };
        if !is_full {
            kept.push(of);
        }
    }
    let mut bytes = list.as_bytes();
    for name in kept {
        let size = (head + name.name.len()).next_multiple_of(8);
        let (one, rest) = bytes.split_at(size);
        let dirent = &one[head - 24..];
        assert_eq!(dirent[..8], name.ino.to_ne_bytes());
        assert_eq!(dirent[8..16], name.next.to_ne_bytes());
        assert_eq!(dirent[16..20], (name.name.len() as u32).to_ne_bytes());
        assert_eq!(dirent[20..24], 8_u32.to_ne_bytes());
        assert_eq!(&one[head..head + name.name.len()], name.name);
        assert!(one[head + name.name.len()..].iter().all(|byte| *byte == 0));
        bytes = rest;
    }
    assert!(bytes.is_empty());
}
