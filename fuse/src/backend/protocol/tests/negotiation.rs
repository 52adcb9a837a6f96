//! Tests INIT negotiation, notifications and the io_uring layout.

use super::super::init::{MINOR, MINOR_MIN};
use super::super::notify::{
    EXPIRE_ONLY, delete, inc_epoch, inval_entry, inval_inode, prune, resend, retrieve, store,
};
use super::super::ring::{self, COMMAND_BYTES, ENTRY_AT, ENTRY_BYTES, HEADERS_BYTES, IN_OUT_AT, OP_IN_AT};
use super::super::{Fault, InitConfig, InitIn, InitVersionError, Negotiated, flag, negotiate};
use super::{Bytes, u32_at};

const EVERY: u64 = ((1 << 43) - 1) & !flag::INIT_RESERVED;

const WANTED: InitConfig = InitConfig {
    flags: flag::MAX_PAGES | flag::PASSTHROUGH | flag::SETXATTR_EXT | flag::REQUEST_TIMEOUT,
    max_write: (1 << 20) + 4096,
    max_readahead: 1 << 20,
    max_pages: 257,
    max_background: 64,
    congestion_threshold: 48,
    time_gran: 1,
    max_stack_depth: 1,
    request_timeout: 300,
};

fn kernel(minor: u32, flags: u64) -> InitIn {
    InitIn { major: 7, minor, max_readahead: 128 << 10, flags }
}

fn negotiate_with(minor: u32, flags: u64, wanted: &InitConfig) -> (Negotiated, Vec<u8>) {
    negotiate(&kernel(minor, flags), wanted).expect("a kernel that is new enough")
}

#[test]
fn init_is_decoded() {
    let old = Bytes::default().u32(7).u32(31).u32(4096).u32(9);
    assert_eq!(InitIn::decode(&old.0), Ok(InitIn { major: 7, minor: 31, max_readahead: 4096, flags: 9 }));
    let word = (flag::INIT_EXT | 1) as u32;
    let new = Bytes::default().u32(7).u32(45).u32(4096).u32(word).u32(0x200).raw(&[0; 44]);
    assert_eq!(new.0.len(), 64);
    let flags = flag::INIT_EXT | flag::OVER_IO_URING | flag::ASYNC_READ;
    assert_eq!(InitIn::decode(&new.0).map(|init| init.flags), Ok(flags));
    for len in 0..20 {
        assert_eq!(InitIn::decode(&new.0[..len]).map_err(|e| e.fault), Err(Fault::Short), "{len}");
    }
    // Without INIT_EXT, the second flags word is ignored.
    let without_ext = Bytes::default().u32(7).u32(35).u32(4096).u32(1).u32(0x200);
    assert_eq!(InitIn::decode(&without_ext.0).map(|init| init.flags), Ok(flag::ASYNC_READ));
    let other = InitIn { major: 8, minor: 3, ..InitIn::default() };
    assert_eq!(InitIn::decode(&Bytes::default().u32(8).u32(3).0), Ok(other));
}

#[test]
fn newest_kernel_grants_all_features() {
    let (negotiated, answer) = negotiate_with(45, EVERY, &WANTED);
    assert_eq!(negotiated.minor, 45);
    assert_eq!(negotiated.flags, WANTED.flags | flag::INIT_EXT);
    assert_eq!(negotiated.missing_flags(&WANTED), 0);
    assert_eq!(
        (negotiated.max_write, negotiated.max_readahead, negotiated.max_pages),
        ((1 << 20) + 4096, 128 << 10, 257)
    );
    let words = Bytes::default().u32(7).u32(45).u32(128 << 10).u32((negotiated.flags & 0xffff_ffff) as u32);
    let words = words.u16(64).u16(48).u32((1 << 20) + 4096).u32(1).u16(257).u16(0);
    let words = words.u32((negotiated.flags >> 32) as u32).u32(1).u16(300).raw(&[0; 22]);
    assert_eq!(answer, words.0);
    assert_eq!(answer.len(), 64);
}

#[test]
fn newer_minor_version_is_clamped() {
    let (negotiated, answer) = negotiate_with(46, u64::MAX, &WANTED);
    assert_eq!((negotiated.minor, u32_at(&answer, 4)), (MINOR, MINOR));
    assert_eq!(negotiated.flags & (flag::INIT_RESERVED | !EVERY), 0);
}

#[test]
fn oldest_kernel_grants_only_its_features() {
    // Without INIT_EXT, flags above bit 31 cannot be negotiated.
    let (negotiated, answer) = negotiate_with(MINOR_MIN, EVERY & !flag::INIT_EXT, &WANTED);
    assert_eq!(negotiated.minor, 31);
    assert_eq!(negotiated.flags, flag::MAX_PAGES | flag::SETXATTR_EXT);
    assert_eq!(negotiated.missing_flags(&WANTED), flag::PASSTHROUGH | flag::REQUEST_TIMEOUT);
    assert_eq!(answer[32..], [0; 32]);

    let (bare, answer) = negotiate_with(MINOR_MIN, 0, &WANTED);
    assert_eq!((bare.flags, bare.missing_flags(&WANTED)), (0, WANTED.flags));
    assert_eq!((bare.max_pages, u32_at(&answer, 12)), (32, 0));
}

#[test]
fn ineffective_flags_are_not_negotiated() {
    let flat = InitConfig { max_stack_depth: 0, ..WANTED };
    assert_eq!(negotiate_with(45, EVERY, &flat).0.missing_flags(&flat), flag::PASSTHROUGH);
    let cached = InitConfig { flags: WANTED.flags | flag::WRITEBACK_CACHE, ..WANTED };
    assert_eq!(negotiate_with(45, EVERY, &cached).0.missing_flags(&cached), flag::PASSTHROUGH);
    let reserved = InitConfig { flags: flag::INIT_RESERVED, ..WANTED };
    assert_eq!(negotiate_with(45, u64::MAX, &reserved).0.flags, flag::INIT_EXT);
    // `max_write` is raised to at least one page.
    let small = InitConfig { max_write: 0, ..WANTED };
    assert_eq!(negotiate_with(45, EVERY, &small).0.max_write, 4096);
}

#[test]
fn other_versions_are_refused() {
    let older = negotiate(&kernel(30, EVERY), &WANTED).expect_err("too old");
    assert_eq!(older, InitVersionError::Older(7, 30));
    assert!(older.to_string().contains("7.30"), "{older}");
    let major = InitIn { major: 6, minor: 99, ..InitIn::default() };
    assert_eq!(negotiate(&major, &WANTED), Err(InitVersionError::Older(6, 99)));
    let major = InitIn { major: 8, minor: 0, ..InitIn::default() };
    let Err(InitVersionError::Newer(answer)) = negotiate(&major, &WANTED) else { panic!("it is newer") };
    assert_eq!((answer.len(), u32_at(&answer, 0), u32_at(&answer, 4)), (64, 7, 45));
}

#[test]
fn buffers_hold_the_largest_request() {
    let (negotiated, _) = negotiate_with(45, EVERY, &WANTED);
    assert_eq!(negotiated.buffer_bytes(), 80 + (1 << 20) + 4096);
    assert_eq!(negotiated.ring_payload_bytes(4096), 257 * 4096);
    let (small, _) = negotiate_with(45, 0, &InitConfig::default());
    assert_eq!(small.buffer_bytes(), 8192);
    assert_eq!(Negotiated { max_pages: 1, ..small }.ring_payload_bytes(4096), 8192);
}

#[test]
fn notifications() {
    let header = |body: u32, code: u32| Bytes::default().u32(16 + body).u32(code).u64(0);
    assert_eq!(inval_inode(5, -1, 0), header(24, 2).u64(5).u64(u64::MAX).u64(0).0);
    assert_eq!(inval_entry(1, b"abc", EXPIRE_ONLY), header(20, 3).u64(1).u32(3).u32(1).raw(b"abc\0").0);
    assert_eq!(delete(1, 5, b"abc"), header(28, 6).u64(1).u64(5).u32(3).u32(0).raw(b"abc\0").0);
    assert_eq!(resend(), header(0, 7).0);
    assert_eq!(store(5, 4095, 1), header(25, 4).u64(5).u64(4095).u32(1).u32(0).0);
    assert_eq!(retrieve(9, 5, 3, 2), header(32, 5).u64(9).u64(5).u64(3).u32(2).u32(0).0);
    assert_eq!(inc_epoch(), header(0, 8).0);
    assert_eq!(prune(&[5, 6]), header(32, 9).u32(2).u32(0).u64(0).u64(5).u64(6).0);
}

#[test]
fn rings() {
    assert_eq!([IN_OUT_AT, OP_IN_AT, ENTRY_AT, HEADERS_BYTES], [0, 128, 256, ENTRY_AT + ENTRY_BYTES]);
    let entry = ring::RingEntryHeader { flags: 1, commit_id: 2, payload_bytes: 3 };
    assert_eq!(entry.encode().to_vec(), Bytes::default().u64(1).u64(2).u32(3).u32(0).u64(0).0);
    assert_eq!(ring::RingEntryHeader::decode(&entry.encode()), Ok(entry));
    for len in 0..ENTRY_BYTES {
        assert!(ring::RingEntryHeader::decode(&entry.encode()[..len]).is_err());
    }
    assert_eq!(ring::command(2, 3).to_vec(), Bytes::default().u64(0).u64(2).u16(3).raw(&[0; 6]).0);
    assert_eq!(ring::command(2, 3).len(), COMMAND_BYTES);
}
