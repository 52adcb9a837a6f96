//! Tests of a shard node on real directories: its index, its listings and damage to its files.

use std::os::unix::fs::FileExt;
use std::time::Duration;

use kos_code::compress::Layout;
use kos_code::shard;
use kos_rpc::{MemberList, ShardIo as _};
use kos_types::{Class, Geometry, Pin, StripeId};
use tempfile::TempDir;

use super::*;
use crate::local::location::{ShardLocation, TargetTier};
use crate::local::mover::{MovePlan, OnDamage};
use crate::local::reader::ShardReader as _;
use crate::local::shards::ShardIndexEntry;

fn options(dir: &TempDir) -> NodeOptions {
    let state = vec![dir.path().to_owned()];
    NodeOptions {
        data_dirs: state,
        ram_bytes: 0,
        resumes: false,
        accepts_loss: false,
        cluster: MemberList::default(),
    }
}

/// Stores shard 0 of each stripe in `ids`. Consecutive ids go to different shard directories.
fn put(store: &ShardNode, ids: std::ops::Range<u64>) {
    let payload = vec![7; 4096];
    for id in ids.map(StripeId) {
        let (header, table) =
            shard::frame(id, 0, Geometry::DEFAULT, &Layout::plain(4 * payload.len()), &payload)
                .expect("seals");
        let bytes = [&header[..], &payload, &table].concat();
        store.inner.put((id, 0), (Class::Disk, Pin::None), &bytes).expect("keeps");
    }
}

#[test]
fn a_drained_disk_keeps_an_unreadable_shard_until_it_is_freed() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let state = dirs.iter().map(|dir| dir.path().to_owned()).collect();
    let options = NodeOptions { data_dirs: state, ..options(&dirs[0]) };
    let store = ShardNode::open(&options).expect("opens");
    put(&store, 0..2);
    let mut disks = kos_rpc::Disks::initial(&options.data_dirs);
    let places: HashMap<_, _> = disks.all()[1].shard_dirs().collect();
    let index = || shards::all(&store.inner.db).expect("the index");
    let (id, _, location) =
        index().into_iter().find(|shard| places.contains_key(&shard.2.shard_dir)).expect("a shard");
    let segment = places[&location.shard_dir].join("seg-0000000000000000.kos");
    let file = std::fs::File::options().write(true).open(&segment).expect("a segment");
    file.write_all_at(&[0; 512], 5000).expect("damages it");

    let generation = || store.inner.generation.load(Ordering::Relaxed);
    let (mut before, began) = (generation(), Instant::now());
    disks.start_drain(dirs[1].path());
    disks.write().expect("writes");
    // The drain adds a shard directory to the remaining disk, which also begins a generation.
    loop {
        let current = generation();
        if store.inner.list_unreadable().is_empty() {
            before = current;
        } else if current != before {
            break;
        }
        assert!(began.elapsed() < Duration::from_mins(1), "the drain does not report the shard");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(index().len() == 2 && segment.exists());
    assert_eq!(store.inner.list_unreadable(), [(id, 0)]);
    assert!(!store.inner.list(None, 9).expect("lists").contains(&(id, 0)), "the leader must rebuild it");
    store.inner.free(&[(id, 0)]).expect("frees");
    assert_eq!((index().len(), store.inner.list_unreadable()), (1, Vec::new()));
    store.close().expect("closes");
}

#[test]
fn listing_continues_past_missing_shards() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(&dir);
    let store = ShardNode::open(&options).expect("opens");
    put(&store, 0..4);
    let list = |store: &ShardNode, after| store.inner.list(after, 2).expect("lists");
    let names = |ids: [u64; 2]| ids.map(|id| (StripeId(id), 0));
    assert_eq!(list(&store, None), names([0, 1]));
    assert_eq!(list(&store, None), names([0, 1]), "the same again");
    store.close().expect("closes");
    // Without its lock file, the shard directory looks like an unmounted disk.
    std::fs::remove_file(options.shard_dirs()[1].join("lock")).expect("removes");
    let store = ShardNode::open(&options).expect("opens");
    assert_eq!(list(&store, None), names([0, 2]));
    assert!(!store.inner.shards.tiers.failed().is_empty());
    assert_eq!(list(&store, Some((StripeId(2), 0))), [(StripeId(3), 0)]);
    store.close().expect("closes");
}

#[test]
fn concurrent_frees_leave_other_shards_intact() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = ShardNode::open(&options(&dir)).expect("opens");
    put(&store, 0..1000);
    let names: Vec<ShardName> = (10..1000).map(|id| (StripeId(id), 0)).collect();
    let barrier = std::sync::Barrier::new(4);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                barrier.wait();
                store.inner.free(&names).expect("frees");
            });
        }
    });
    assert_eq!(store.inner.list(None, 100).expect("lists").len(), 10);
    (0..10).for_each(|id| store.inner.read((StripeId(id), 0), 0, &mut [0; 16]).expect("reads"));
    store.close().expect("closes");
}

#[test]
fn a_damaged_or_missing_index_is_rebuilt_from_the_segments() {
    let dir = tempfile::tempdir().expect("a directory");
    let (options, index) = (options(&dir), dir.path().join("meta"));
    let store = ShardNode::open(&options).expect("opens");
    put(&store, 0..20);
    store.inner.free(&[(StripeId(3), 0)]).expect("frees");
    let names = store.inner.list(None, 100).expect("lists");
    store.close().expect("closes");
    let assert_whole = || {
        let store = ShardNode::open(&options).expect("opens");
        assert_eq!(store.inner.list(None, 100).expect("lists"), names);
        names.iter().for_each(|&(id, index)| _ = store.inner.shards.check(id, index).expect("intact"));
        store.close().expect("closes");
    };
    std::fs::write(index.join("CURRENT"), "damage").expect("writes");
    assert_whole();
    std::fs::remove_dir_all(&index).expect("removes");
    assert_whole();

    // The index is rebuilt without an unmounted disk. Once that disk is back, all shards must still be there.
    let (disk, away) = (&options.shard_dirs()[1], dir.path().join("away"));
    std::fs::remove_dir_all(&index).and_then(|()| std::fs::rename(disk, &away)).expect("moves");
    let store = ShardNode::open(&options).expect("opens");
    assert!(store.inner.list(None, 100).expect("lists").len() < names.len());
    store.close().expect("closes");
    kos_types::ignore_not_found(std::fs::remove_dir_all(disk))
        .and_then(|()| std::fs::rename(&away, disk))
        .expect("moves");
    let (store, began) = (ShardNode::open(&options).expect("opens"), Instant::now());
    while store.inner.list(None, 100).expect("lists") != names {
        assert!(began.elapsed().as_secs() < 60, "the shards of the returned disk are not used");
        std::thread::sleep(Duration::from_millis(20));
    }
    store.close().expect("closes");
    assert_whole();
}

#[test]
fn truncated_shard_is_freed_at_startup() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(&dir);
    let store = ShardNode::open(&options).expect("opens");
    put(&store, 0..2);
    store.close().expect("closes");
    let torn = options.shard_dirs()[0].join("seg-0000000000000000.kos");
    let file = std::fs::File::options().write(true).open(&torn).expect("a segment");
    file.set_len(file.metadata().expect("its size").len() - 1).expect("tears it");
    let store = ShardNode::open(&options).expect("opens");
    assert!(!torn.exists(), "nothing else was in it");
    assert_eq!(shards::all(&store.inner.db).expect("the index").len(), 1);
    store.close().expect("closes");
}

#[test]
fn sync_reports_torn_shard_as_missing() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(&dir);
    let store = ShardNode::open(&options).expect("opens");
    put(&store, 0..2);
    drop(store);
    // Simulate a power failure that preserved the index and the file's size, but not all of its data.
    let [torn, whole] = [0, 1].map(|place| options.shard_dirs()[place].join("seg-0000000000000000.kos"));
    let file = std::fs::File::options().write(true).open(torn).expect("a segment");
    file.write_all_at(&[0; 512], 5000).expect("tears it");
    let store = ShardNode::open(&options).expect("opens");
    let names = [0, 1].map(|id| (StripeId(id), 0));
    assert_eq!(store.inner.sync(&names).expect("syncs"), names[..1]);
    assert!(!whole.exists(), "it is in a file that was synced");
    assert_eq!(store.inner.sync(&names[1..]).expect("syncs"), []);
    store.close().expect("closes");
}

#[test]
fn index_from_an_old_image_is_rebuilt_and_keeps_newer_shards() {
    let dir = tempfile::tempdir().expect("a directory");
    let (options, index, image) = (options(&dir), dir.path().join("meta"), dir.path().join("image"));
    let run = |ids| {
        let store = ShardNode::open(&options).expect("opens");
        put(&store, ids);
        let count = store.inner.list(None, 100).expect("lists").len() as u64;
        (0..count).for_each(|id| _ = store.inner.shards.check(StripeId(id), 0).expect("intact"));
        store.close().expect("closes");
        count
    };
    run(0..10);
    assert!(
        std::process::Command::new("cp").arg("-a").args([&index, &image]).status().expect("cp").success()
    );
    run(10..20);
    let rebuilt = dir.path().join("index.damaged");
    assert!(!rebuilt.exists(), "a current index is not rebuilt");
    std::fs::remove_dir_all(&index).and_then(|()| std::fs::rename(&image, &index)).expect("restores");
    assert_eq!(run(20..20), 20);
    std::fs::remove_dir_all(&rebuilt).expect("the old index");
    assert!(run(20..21) == 21 && !rebuilt.exists(), "the rebuilt index is current");
}

#[test]
fn unreadable_shard_stays_while_the_rest_of_its_batch_is_set_aside() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(&dir);
    let store = ShardNode::open(&options).expect("opens");
    put(&store, 0..3);
    let segment = options.shard_dirs()[1].join("seg-0000000000000000.kos");
    std::fs::File::create(segment).expect("truncates the segment");
    let names = store.inner.list(None, 100).expect("lists");
    let error = store.inner.set_aside(&names).expect_err("one shard is unreadable");
    assert_eq!(error.kind(), Kind::Io, "{error}");
    assert_eq!(store.inner.list(None, 100).expect("lists"), [(StripeId(1), 0)]);
    let items = kos_replication::set_aside::list(&dir.path().join(kos_rpc::cluster_files::REPLICA_DIR))
        .expect("lists");
    let found = crate::rescue::shards::ScannedShards::scan(
        vec![items[0].path.join("seg-0000000000000000.kos")],
        &|_| (),
    );
    assert_eq!(found.stripes().collect::<Vec<_>>(), [StripeId(0), StripeId(2)]);
    store.close().expect("closes");
}

#[test]
fn read_error_stops_an_index_rebuild() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(&dir);
    let store = ShardNode::open(&options).expect("opens");
    put(&store, 0..2);
    store.close().expect("closes");
    std::fs::remove_dir_all(dir.path().join("meta")).expect("removes");
    // Simulate a read error by replacing the segment file with a directory. Opening it succeeds, but reading
    // it fails.
    let (segment, away) = (options.shard_dirs()[0].join("seg-0000000000000000.kos"), dir.path().join("away"));
    std::fs::rename(&segment, &away).and_then(|()| std::fs::create_dir(&segment)).expect("moves");
    let is_short = |_: &usize| segment.metadata().expect("its size").len() < shard::HEADER_BYTES as u64;
    for name in (0..shard::HEADER_BYTES).take_while(is_short) {
        std::fs::write(segment.join(name.to_string()), "").expect("grows the directory");
    }
    let refused = ShardNode::open(&options).expect_err("a segment is unreadable");
    assert!(refused.to_string().contains("seg-0000000000000000.kos"), "{refused}");
    std::fs::remove_dir_all(&segment).and_then(|()| std::fs::rename(&away, &segment)).expect("moves");
    let store = ShardNode::open(&options).expect("opens");
    store.inner.shards.check(StripeId(0), 0).expect("intact");
    store.close().expect("closes");
}

/// Moves the listed shards as a spill or a promotion does.
fn move_all(
    shards: &Shards,
    index: &[ShardIndexEntry],
    to: TargetTier,
    exclude: impl Fn(),
    replaced: &mut Vec<ShardLocation>,
) -> Result<()> {
    let on_damage: &OnDamage<'_> = &|shard, read| shards.may_copy_damaged(shard, read?, to);
    shards.move_local(
        index,
        &MovePlan { to, selects: &|_| true, allows: &|_| true, on_damage },
        exclude,
        replaced,
    )
}

#[test]
fn failed_move_leaves_one_copy_of_each_shard() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(&dir);
    let store = ShardNode::open(&options).expect("opens");
    put(&store, 0..2);
    let (shards, mut replaced) = (&store.inner.shards, Vec::new());
    let used = || shards.tiers.shard_dirs().iter().map(|dir| dir.bytes_shards).sum::<u64>();
    let (before, index) = (used(), shards::all(&store.inner.db).expect("the index"));
    std::fs::File::create(options.shard_dirs()[1].join("seg-0000000000000000.kos")).expect("truncates");
    move_all(shards, &index, TargetTier::Disk, || (), &mut replaced)
        .expect_err("the second shard is unreadable");
    store.inner.free_replaced(replaced).expect("frees");
    assert_eq!(used(), before);
    shards.check(StripeId(0), 0).expect("intact");
}

#[test]
fn misread_shard_does_not_replace_its_original() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(&dir);
    let store = ShardNode::open(&options).expect("opens");
    put(&store, 0..1);
    let (shards, index) = (&store.inner.shards, shards::all(&store.inner.db).expect("the index"));
    let segment = options.shard_dirs()[index[0].2.shard_dir].join("seg-0000000000000000.kos");
    let file = std::fs::File::options().write(true).open(segment).expect("a segment");
    let write_payload = |byte| file.write_all_at(&[byte; 512], 5000).expect("writes");

    // The mover's first read returns damaged bytes, and its second read returns the original ones.
    write_payload(0);
    let on_damage: &OnDamage<'_> = &|shard, read| {
        write_payload(7);
        shards.may_copy_damaged(shard, read?, TargetTier::Disk)
    };
    let plan = MovePlan { to: TargetTier::Disk, selects: &|_| true, allows: &|_| true, on_damage };
    shards.move_local(&index, &plan, || (), &mut Vec::new()).expect_err("the reads differ");
    assert_eq!(shards::all(&store.inner.db).expect("the index"), index);
    shards.check(StripeId(0), 0).expect("intact");

    write_payload(0);
    for (to, moves) in [(TargetTier::Pinned, 0), (TargetTier::Disk, 1)] {
        let mut replaced = Vec::new();
        move_all(shards, &index, to, || (), &mut replaced).expect("damage is no error");
        assert_eq!(replaced.len(), moves);
    }
    shards.check(StripeId(0), 0).expect_err("the damage is still detectable");
}

fn bytes_used(store: &ShardNode) -> u64 {
    store.inner.shards.tiers.shard_dirs().iter().map(|dir| dir.bytes_shards).sum()
}

#[test]
fn shard_that_is_freed_during_its_move_stays_freed() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = ShardNode::open(&options(&dir)).expect("opens");
    put(&store, 0..3);
    let (before, index, mut replaced) =
        (bytes_used(&store), shards::all(&store.inner.db).expect("the index"), Vec::new());
    let free = |id| store.inner.free(&[(StripeId(id), 0)]).expect("frees");
    free(0);
    move_all(&store.inner.shards, &index, TargetTier::Disk, || free(1), &mut replaced).expect("moves");
    store.inner.free_replaced(replaced).expect("frees");
    assert_eq!(store.inner.list(None, 9).expect("lists"), [(StripeId(2), 0)]);
    assert_eq!(bytes_used(&store), before / 3);
}

#[test]
fn returning_disk_replaces_damaged_rebuilt_shards_and_frees_the_others() {
    let dir = tempfile::tempdir().expect("a directory");
    let (options, away) = (options(&dir), dir.path().join("away"));
    let (dirs, store) = (options.shard_dirs(), ShardNode::open(&options).expect("opens"));
    // Both shards go to the first of the six shard directories.
    let put_both = |store: &ShardNode| [0..1, 6..7].into_iter().for_each(|ids| put(store, ids));
    put_both(&store);
    let before = bytes_used(&store);
    store.close().expect("closes");

    std::fs::rename(dirs[0].join("lock"), &away).expect("hides the disk");
    let store = ShardNode::open(&options).expect("opens");
    put_both(&store);
    let rebuilt = store.inner.shards.locate(StripeId(0), 0).expect("locates").expect("a shard");
    store.close().expect("closes");
    let segment = dirs[rebuilt.shard_dir].join(format!("seg-{:016x}.kos", rebuilt.location.segment));
    let file = std::fs::File::options().write(true).open(segment).expect("a segment");
    file.write_all_at(&[0; 512], rebuilt.location.offset + 5000).expect("damages the shard");

    std::fs::rename(&away, dirs[0].join("lock")).expect("returns the disk");
    let (store, began) = (ShardNode::open(&options).expect("opens"), Instant::now());
    while bytes_used(&store) != before {
        assert!(began.elapsed() < Duration::from_mins(1), "the extra copies are not freed");
        std::thread::sleep(Duration::from_millis(10));
    }
    for id in [0, 6] {
        store.inner.shards.check(StripeId(id), 0).expect("intact");
    }
    store.close().expect("closes");
}

#[test]
fn shard_with_a_wrongly_computed_checksum_table_fails_its_check() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = ShardNode::open(&options(&dir)).expect("opens");
    let frame = |payload: &[u8]| {
        let layout = Layout::plain(4 * payload.len());
        let (header, table) =
            shard::frame(StripeId(0), 0, Geometry::DEFAULT, &layout, payload).expect("seals");
        (shard::decode_header(&header).expect("a header"), table)
    };
    // The hash matches the payload, and the table matches its own checksum, but it describes other data.
    let payload = [7; 4096];
    let ((mut header, _), (other, table)) = (frame(&payload), frame(&[8; 4096]));
    header.table_crc = other.table_crc;
    let bytes = [&shard::encode_header(&header)[..], &payload, &table].concat();
    store.inner.put((StripeId(0), 0), (Class::Disk, Pin::None), &bytes).expect("keeps");
    let error = store.inner.shards.check(StripeId(0), 0).expect_err("reads of this shard would fail");
    assert!(error.to_string().contains("block checksum mismatch"), "{error}");
    store.close().expect("closes");
}

#[test]
fn old_copy_with_a_damaged_checksum_table_is_not_adopted() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(&dir);
    let (disk, store) = (options.shard_dirs().remove(0), ShardNode::open(&options).expect("opens"));
    // Both shards go to the first of the six shard directories.
    [0..1, 6..7].into_iter().for_each(|ids| put(&store, ids));
    let damaged = store.inner.shards.locate(StripeId(0), 0).expect("locates").expect("a shard").location;
    let intact_bytes = bytes_used(&store) / 2;
    store.close().expect("closes");
    let file = std::fs::File::options().write(true).open(disk.join("seg-0000000000000000.kos"));
    let table_offset = damaged.offset + (shard::HEADER_BYTES + 4096) as u64;
    file.expect("a segment").write_all_at(&[0; 4], table_offset).expect("damages the table");

    std::fs::rename(&disk, dir.path().join("away")).expect("unmounts the disk");
    let store = ShardNode::open(&options).expect("opens");
    store.inner.free(&[(StripeId(0), 0), (StripeId(6), 0)]).expect("frees");
    store.close().expect("closes");

    std::fs::rename(dir.path().join("away"), &disk).expect("mounts the disk");
    let (store, began) = (ShardNode::open(&options).expect("opens"), Instant::now());
    let names = || store.inner.list(None, 9).expect("lists");
    while names() != [(StripeId(6), 0)] || bytes_used(&store) != intact_bytes {
        assert!(began.elapsed() < Duration::from_mins(1), "the node lists {:?}", names());
        std::thread::sleep(Duration::from_millis(10));
    }
    store.close().expect("closes");
}

#[test]
fn returning_disk_keeps_the_shards_that_were_freed_while_it_was_missing() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = options(&dir);
    let (disk, store) = (options.shard_dirs().remove(0), ShardNode::open(&options).expect("opens"));
    put(&store, 0..1);
    store.close().expect("closes");

    std::fs::rename(&disk, dir.path().join("away")).expect("unmounts the disk");
    let store = ShardNode::open(&options).expect("opens");
    store.inner.free(&[(StripeId(0), 0)]).expect("frees");
    store.close().expect("closes");

    std::fs::rename(dir.path().join("away"), &disk).expect("mounts the disk");
    let (store, began) = (ShardNode::open(&options).expect("opens"), Instant::now());
    while store.inner.shards.check(StripeId(0), 0).is_err() {
        assert!(began.elapsed() < Duration::from_mins(1), "the old shard is not offered to the leader");
        std::thread::sleep(Duration::from_millis(10));
    }
    store.close().expect("closes");
}
