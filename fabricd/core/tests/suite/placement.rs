//! Tests of shard placement in stripe records. In a cluster, a stripe's record says which node stores each
//! shard. A standalone node must keep writing records without this information.

use kos_core::record::{StateRecord, Stripe};
use kos_core::{InMemoryMetadata, MetadataRead, keys, read};
use kos_types::{ExtentPut, FileKind, Kind, NodeId, Op, Origin, Placement, Policy, ROOT, Share, StripeId};

use crate::fs::Fs;

const STRIPE: StripeId = StripeId(1);

/// Returns the format version in the state record, which older binaries check.
fn format(tables: &InMemoryMetadata) -> u8 {
    tables.get(keys::STATE).expect("reads").expect("a state")[0]
}

fn commit(fs: &mut Fs, id: StripeId, placed: Vec<(StripeId, Placement)>) {
    let ino = fs.create(ROOT, &format!("f{}", id.0), FileKind::File);
    let op = Op::Commit {
        ino,
        stripes: vec![(id, Policy::default(), 10)],
        holes: Vec::new(),
        extents: vec![ExtentPut { off: 0, len: 10, stripe: id, at: 0 }],
        inline: Vec::new(),
        size_min: 0,
        mtime: None,
        may_exceed_quota: false,
    };
    fs.run_placed(Origin::default(), op, placed).expect("commits");
}

fn stripe(fs: &Fs, id: StripeId) -> Stripe {
    read::stripe(&fs.tables, id).expect("reads").expect("a stripe")
}

#[test]
fn remote_shards_are_recorded_and_raise_the_format() {
    let mut fs = Fs::new();
    commit(&mut fs, STRIPE, Vec::new());
    assert_eq!((format(&fs.tables), stripe(&fs, STRIPE).encode().len()), (5, 24), "as ever");
    let mut placement = Placement::FIRST;
    placement.set(5, NodeId(777));
    let other = StripeId(2);
    commit(&mut fs, other, vec![(other, placement)]);
    let record = stripe(&fs, other);
    assert_eq!((record.placement, format(&fs.tables)), (placement, 6));
    assert_eq!(Stripe::decode(&record.encode()), Ok(record));
    let state = read::state(&fs.tables).expect("a state");
    assert!(state.is_cluster && StateRecord::decode(&state.encode()) == Ok(state));
    // Also check a record that has both a share and a shard placement. Both fields are optional, and they are
    // encoded next to each other.
    let shared = Stripe { policy: Policy { share: Share(3), ..record.policy }, ..record };
    assert_eq!(Stripe::decode(&shared.encode()), Ok(shared));
    assert!(Stripe::decode(&record.encode()[..30]).is_err(), "cut short");
}

#[test]
fn shard_move_updates_placement_and_skips_freed_stripes() {
    let mut fs = Fs::new();
    commit(&mut fs, STRIPE, Vec::new());
    let to = |shard| Op::Move { shards: vec![(StripeId(9), 0, NodeId(2)), (STRIPE, shard, NodeId(2))] };
    assert_eq!(fs.run(to(6)).map_err(|e| e.kind()), Err(Kind::Invalid), "4+2 has no seventh");
    fs.run(to(3)).expect("moves");
    let nodes = |fs: &Fs| [2, 3].map(|shard| stripe(fs, STRIPE).placement.node(shard));
    assert_eq!(nodes(&fs), [NodeId::FIRST, NodeId(2)]);
    assert!(read::stripe(&fs.tables, StripeId(9)).expect("reads").is_none());
    fs.run(Op::Move { shards: vec![(STRIPE, 3, NodeId::FIRST)] }).expect("moves back");
    assert_eq!((nodes(&fs), format(&fs.tables)), ([NodeId::FIRST; 2], 6), "a cluster stays one");
}
