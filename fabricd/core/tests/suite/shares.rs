//! Tests of shares, which are named portions of the memory tier. They check which share a file counts
//! against. They also check that a share's number never changes.

use kos_core::job::sched::{DEFAULT_QUOTAS, Quotas};
use kos_core::policy::{self, DURABILITY, TYPE};
use kos_core::record::Stripe;
use kos_core::shares;
use kos_types::{FileKind, JobOp, Kind, Op, Pin, Placement, Policy, ROOT, Reply, Result, Seq, Share};

use crate::fs::Fs;

fn write(fs: &mut Fs, table: &str) -> Result<Reply> {
    fs.run(Op::Job(JobOp::Quotas(table.into())))
}

/// Returns the name, number and size of each current share, for a memory tier of 1000 bytes.
fn all(fs: &Fs) -> Vec<(String, u8, u64)> {
    let shares = shares(&fs.tables, 1000).expect("shares");
    shares.into_iter().map(|(share, name, bytes)| (name, share.0, bytes)).collect()
}

fn is(name: &str, number: u8, bytes: u64) -> (String, u8, u64) {
    (name.into(), number, bytes)
}

#[test]
fn the_presets_divide_the_tier() {
    let fs = Fs::new();
    let wanted = [
        is("ai", 2, 360),
        is("blockchain", 3, 180),
        is("cache", 5, 100),
        is("network", 4, 120),
        is("system", 1, 240),
    ];
    assert_eq!(all(&fs), wanted);
    let quotas = Quotas::parse(DEFAULT_QUOTAS).expect("presets");
    for (of_type, share) in [
        ("SYSTEM", "system"),
        ("USER", "system"),
        ("AI_MODEL", "ai"),
        ("AI_DATA", "ai"),
        ("BLOCKCHAIN_LEDGER", "blockchain"),
        ("BLOCKCHAIN_STATE", "blockchain"),
        ("NETWORK_BUFFER", "network"),
        ("CACHE", "cache"),
    ] {
        assert_eq!(quotas.memory(of_type).and_then(|preset| preset.share).as_deref(), Some(share));
    }
}

#[test]
fn memory_type_sets_share_unless_class_is_disk() {
    let mut fs = Fs::new();
    let dir = fs.create(ROOT, "dir", FileKind::Dir);
    let file = fs.create(dir, "file", FileKind::File);
    let share = |fs: &Fs| policy::of(&fs.tables, file).expect("policy").share;
    assert_eq!(fs.set_xattr(ROOT, DURABILITY, b"memory"), Ok(Reply::Done));
    assert_eq!(share(&fs), Share::NONE, "it has no type");
    assert_eq!(fs.set_xattr(dir, TYPE, b"AI_DATA"), Ok(Reply::Done));
    assert_eq!(share(&fs), Share(2));
    assert_eq!(fs.set_xattr(file, TYPE, b"CACHE"), Ok(Reply::Done));
    assert_eq!(share(&fs), Share(5), "the nearest type wins");
    assert_eq!(fs.set_xattr(file, DURABILITY, b"disk"), Ok(Reply::Done));
    assert_eq!(share(&fs), Share::NONE, "nothing of it is in memory");
}

#[test]
fn share_numbers_survive_quota_changes() {
    let mut fs = Fs::new();
    assert_eq!(write(&mut fs, "shares = { b = '50%', a = '1K' }"), Ok(Reply::Done));
    assert_eq!(all(&fs), [is("a", 6, 1024), is("b", 7, 500)]);
    assert_eq!(write(&mut fs, "shares = { c = '1%', b = 7, cache = '100%' }"), Ok(Reply::Done));
    assert_eq!(all(&fs), [is("b", 7, 7), is("c", 8, 10), is("cache", 5, 1000)]);
    assert_eq!(write(&mut fs, ""), Ok(Reply::Done));
    assert_eq!(all(&fs), []);
    assert_eq!(write(&mut fs, "shares = { a = '1%', d = '0%' }"), Ok(Reply::Done));
    assert_eq!(all(&fs), [is("a", 6, 10), is("d", 9, 0)]);
    // There is a limit on the number of share names over the filesystem's lifetime. A configuration that
    // would exceed the limit must be rejected. The names in a rejected configuration must not count towards
    // the limit.
    let table = |names: std::ops::Range<u32>| {
        let names: String = names.map(|name| format!("n{name} = '1%'\n")).collect();
        format!("[shares]\n{names}")
    };
    let error = write(&mut fs, &table(0..247)).expect_err("256 names");
    assert!(error.kind() == Kind::Invalid && error.to_string().contains("255 names"), "{error}");
    assert_eq!(write(&mut fs, &table(0..246)), Ok(Reply::Done));
    assert!(all(&fs).iter().any(|(_, number, _)| *number == 255));
    assert_eq!(write(&mut fs, "shares = { e = '1%' }").map_err(|e| e.kind()), Err(Kind::Invalid));
    assert_eq!(write(&mut fs, "shares = { a = '2%' }"), Ok(Reply::Done));
    assert_eq!(all(&fs), [is("a", 6, 20)]);
}

#[test]
fn stripe_without_share_keeps_older_encoding() {
    let policy = Policy { pin: Pin::Ram, ..Policy::default() };
    let stripe = Stripe { birth: Seq(3), refs: 1, policy, len: 4096, placement: Placement::FIRST };
    let before = b"\x03\0\0\0\0\0\0\0\x01\0\0\0\0\x10\0\0\0\0\0\0\x80\x04\x02\0";
    assert_eq!(Stripe::decode(before), Ok(stripe));
    assert_eq!(stripe.encode(), before);
    let shared = Stripe { policy: Policy { share: Share(7), ..policy }, ..stripe };
    assert_eq!(shared.encode(), [&before[..], &[7]].concat());
    assert_eq!(Stripe::decode(&shared.encode()), Ok(shared));
}
