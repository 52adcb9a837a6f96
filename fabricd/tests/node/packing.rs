//! Tests that small files bypass the leader, and are packed into shared stripes afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fabricd::MetadataServer;
use kos_rpc::MemberList;
use kos_types::fabric::{Files as _, Stripes as _};
use kos_types::{ExtentPut, Fabric, Ino, Op, Policy, Source};

use crate::batches::{create, ino};
use crate::redundancy::{data, options, stripe_id};
use crate::remote_client::with_remote_client;
use crate::remote_repair::Cluster;
use crate::{LIMIT, wait_for};

const LEN: usize = 66_000;

/// Every third file is compressible.
fn contents(number: usize) -> Vec<u8> {
    if number.is_multiple_of(3) { vec![number as u8 + 1; LEN] } else { data()[number..][..LEN].to_vec() }
}

fn write(fabric: &impl Fabric, number: usize) -> Ino {
    let (ino, policy, len) =
        (ino(fabric.propose(create(&number.to_string()))), Policy::default(), LEN as u64);
    let stripe = fabric.write_stripe(policy, &contents(number)).expect("writes");
    let commit = Op::Commit {
        ino,
        stripes: vec![(stripe, policy, len)],
        holes: Vec::new(),
        extents: vec![ExtentPut { off: 0, len, stripe, at: 0 }],
        inline: Vec::new(),
        size_min: 0,
        mtime: None,
        may_exceed_quota: false,
    };
    fabric.propose(commit).expect("commits");
    ino
}

fn assert_intact(server: &MetadataServer, files: &[Ino]) {
    for (number, &file) in files.iter().enumerate() {
        let (map, mut read) = (server.extents(file, 0, LEN as u64).expect("extents"), vec![0; LEN]);
        let Source::Stripe(id, at) = map.extents[0].source else { panic!("{map:?}") };
        server.read_stripe(id, at, &mut read).expect("reads");
        assert!(read == contents(number), "file {number} has changed");
    }
}

fn stripe_count(server: &MetadataServer, files: &[Ino]) -> usize {
    files.iter().map(|&file| stripe_id(server, file)).collect::<BTreeSet<_>>().len()
}

#[test]
fn small_files_are_written_and_packed_without_passing_through_the_leader() {
    let cluster = Cluster::start();
    let (leader, state) = (Arc::new(cluster.leader), cluster.dir.path().join("2/leader"));
    with_remote_client(Arc::clone(&leader), &state, drop, |client| {
        let files: Vec<_> = (0..20).map(|number| write(client, number)).collect();
        assert_eq!(stripe_count(&leader, &files), 20);
        leader.compact();
        let shards = || cluster.clients.iter().map(|node| node.list(None, 999, LIMIT).expect("lists").len());
        wait_for("the small stripes to be freed", || shards().sum::<usize>() == 6);
        let counters = leader.counters();
        let totals = [&counters.bytes_by_mounts, &counters.bytes_written, &counters.bytes_read];
        assert_eq!(totals.map(|total| total.load(Ordering::Relaxed) as usize), [20 * LEN, 20 * LEN, 0]);
        assert_intact(&leader, &files);
    });
}

#[test]
fn packing_leaves_out_a_lost_file_and_survives_missing_shards() {
    let Cluster { leader, clients, .. } = &Cluster::start();
    let files: Vec<_> = (0..12).map(|number| write(leader, number)).collect();
    for (file, missing) in [(files[1], 2), (files[11], 3)] {
        let shards: Vec<_> = (0..missing).map(|index| (stripe_id(leader, file), index)).collect();
        clients.iter().for_each(|node| node.free(&shards, LIMIT).expect("frees"));
    }
    leader.compact();
    wait_for("the packing", || leader.counters().packed_files.load(Ordering::Relaxed) > 0);
    assert_eq!([&files[..11], &files].map(|files| stripe_count(leader, files)), [1, 2]);
    assert_intact(leader, &files[..11]);
}

#[test]
fn background_packing_keeps_the_stripes_that_a_backup_refers_to() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = MetadataServer::open(&options(dir.path(), MemberList::default())).expect("opens");
    let backups = || kos_rpc::backups::list(dir.path()).expect("lists");
    let mut files: Vec<_> = (0..10).map(|number| write(&server, number)).collect();
    server.backup();
    wait_for("the backup", || !backups().is_empty());
    let first = backups()[0];
    let backed_up = files.iter().map(|&file| stripe_id(&server, file)).collect::<Vec<_>>();
    files.extend((10..80).map(|number| write(&server, number)));
    wait_for("the packing", || stripe_count(&server, &files[10..]) < 20);
    assert!(files.iter().zip(&backed_up).all(|(&file, id)| stripe_id(&server, file) == *id));

    server.compact();
    wait_for("a new backup", || backups()[0] > first && stripe_count(&server, &files[..10]) == 1);
    assert_intact(&server, &files);
}
