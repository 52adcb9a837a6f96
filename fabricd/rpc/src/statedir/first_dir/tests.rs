use std::fs;

use kos_types::atomic_file;
use kos_types::state_files::LEARNER_MARKER;

use super::*;
use crate::statedir::cluster_files::JOINED;
use crate::statedir::disks::{Disks, IDENTITY_COPY};

/// A cluster member with three data directories.
struct Member {
    root: tempfile::TempDir,
    dirs: [PathBuf; 3],
}

impl Member {
    fn new() -> Self {
        let root = tempfile::tempdir().expect("a directory");
        let dirs = ["a", "b", "c"].map(|name| canonical(&root.path().join(name)));
        let list = Disks::initial(&dirs);
        for dir in &dirs {
            atomic_file::write(dir, MARKER, "").expect("marks");
        }
        for (dir, name) in [("", JOINED), ("tls", "key.pem"), ("first", "raft.json"), ("first/meta", "table")]
        {
            atomic_file::write(&dirs[0].join(dir), name, name).expect("writes");
        }
        list.write().expect("writes");
        for dir in &dirs[1..] {
            list.write_secondary(dir).and_then(|()| identity::refresh(&dirs[0], dir)).expect("copies");
        }
        Self { root, dirs }
    }

    fn unmount(&self, dir: &Path) {
        fs::rename(dir, dir.with_extension("away")).expect("renames");
        assert!(dir.starts_with(canonical(self.root.path())));
    }

    fn mount(dir: &Path) {
        fs::rename(dir.with_extension("away"), dir).expect("renames");
    }

    /// Loses the first directory, and returns its replacement.
    fn lose_first(&self) -> PathBuf {
        self.unmount(&self.dirs[0]);
        let first = settle(&self.dirs[..2]).expect("moves");
        assert!(self.dirs[1..].contains(&first));
        first
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.dirs.iter().try_for_each(|dir| redirects::remove(dir)).expect("removes");
    }
}

#[test]
fn working_node_stays_in_its_first_directory() {
    let member = Member::new();
    assert_eq!(settle(&member.dirs).expect("settles"), member.dirs[0]);
    assert_eq!(
        settle(&member.dirs[1..]).expect("settles"),
        member.dirs[1],
        "the caller refuses this directory"
    );
    assert_eq!(fail_over(&member.dirs[0], &member.dirs[1..]).expect("checks"), None);
}

#[test]
fn node_survives_the_loss_of_two_first_directories() {
    let member = Member::new();
    let (named, second) = (&member.dirs[0], member.lose_first());
    assert_eq!(fs::read(second.join("tls/key.pem")).expect("the key"), b"key.pem");
    assert!(second.join("first").join(LEARNER_MARKER).exists() && !second.join("first/meta").exists());
    assert_eq!(current_file(&named.join("kos.sock")), second.join("kos.sock"));
    assert_eq!(settle(&member.dirs[..1]).expect("follows"), second);

    let third = member.dirs[1..].iter().find(|dir| **dir != second).expect("a directory");
    identity::refresh(&second, third).expect("copies");
    member.unmount(&second);
    assert_eq!(fail_over(&second, &member.dirs).expect("moves").as_ref(), Some(third));
    assert_eq!([current(named), current(&second)], [third.clone(), third.clone()]);
}

#[test]
fn missing_first_directory_does_not_erase_the_copy() {
    let member = Member::new();
    member.unmount(&member.dirs[0]);
    let copy = || fs::read(member.dirs[1].join(IDENTITY_COPY)).expect("a copy");
    let before = copy();
    assert!(identity::refresh(&member.dirs[0], &member.dirs[1]).is_err());
    assert_eq!(copy(), before);
}

#[test]
fn returning_raft_state_is_used_only_if_the_learner_never_answered() {
    for (progress, is_restored) in [("", true), ("7", false)] {
        let member = Member::new();
        fs::write(member.dirs[0].join("first/raft.json"), "voted").expect("writes");
        let first = member.lose_first();
        atomic_file::write(&first.join("first/meta"), "newer", "").expect("writes");
        fs::write(first.join("first").join(LEARNER_MARKER), progress).expect("writes");
        Member::mount(&member.dirs[0]);
        assert_eq!(settle(&member.dirs[..1]).expect("settles"), first);
        assert_eq!(fs::read(first.join("first/raft.json")).expect("reads") == b"voted", is_restored);
        assert_eq!(first.join("first").join(LEARNER_MARKER).exists(), !is_restored);
        assert!(
            first.join("first/meta/newer").exists() && first.join("first/returned-0/meta/table").exists()
        );
        assert!(!member.dirs[0].join("first").exists());
        assert_eq!(Disks::read(&member.dirs[0]).expect("reads"), None);
    }
}

#[test]
fn raft_state_from_before_two_moves_is_not_used() {
    let member = Member::new();
    let second = member.lose_first();
    let third = member.dirs[1..].iter().find(|dir| **dir != second).expect("a directory");
    identity::refresh(&second, third).expect("copies");
    member.unmount(&second);
    assert_eq!(fail_over(&second, &member.dirs).expect("moves").as_ref(), Some(third));
    Member::mount(&member.dirs[0]);
    assert_eq!(settle(&member.dirs).expect("settles"), *third);
    assert!(third.join("first").join(LEARNER_MARKER).exists() && third.join("first/returned-0").exists());
}

#[test]
fn outdated_first_directory_is_refused_without_its_successor() {
    let member = Member::new();
    member.lose_first();
    member.dirs[1..].iter().for_each(|dir| member.unmount(dir));
    Member::mount(&member.dirs[0]);
    assert!(settle(&member.dirs[..1]).is_err_and(|e| e.to_string().contains("mount its disk")));
}

#[test]
fn redirect_of_a_deleted_node_is_dropped() {
    let member = Member::new();
    member.lose_first();
    member.dirs[1..].iter().for_each(|dir| member.unmount(dir));
    assert_eq!(settle(&member.dirs[..1]).expect("settles"), member.dirs[0]);
    assert_eq!(redirect(&member.dirs[0]), None);
}

#[test]
fn planned_move_keeps_the_replica_and_the_vote() {
    let member = Member::new();
    let ([from, to, other], mut list) = (&member.dirs, Disks::initial(&member.dirs));
    list.start_drain(from);
    list.write().and_then(|()| move_to(&list, to)).expect("moves");
    assert!(to.join("first/meta/table").exists() && !to.join("first").join(LEARNER_MARKER).exists());
    assert!(!from.join("tls").exists() && !from.join("first").exists());
    assert_eq!(current(from), *to);
    for dir in [from, other] {
        assert_eq!(Disks::read_secondary(dir).expect("reads").map(|(first, _)| first).as_ref(), Some(to));
    }
}

/// A tmpfs in place of a data directory's memory tier.
struct MemoryTier(PathBuf);

impl MemoryTier {
    fn mount(dir: &Path, file: &str) -> Self {
        let ram = dir.join("ram");
        fs::create_dir(&ram).expect("creates");
        rustix::mount::mount("kosfs-ram", &ram, "tmpfs", rustix::mount::MountFlags::empty(), None)
            .expect("mounts");
        fs::write(ram.join(file), "").expect("writes");
        Self(ram)
    }
}

impl Drop for MemoryTier {
    fn drop(&mut self) {
        rustix::mount::unmount(&self.0, rustix::mount::UnmountFlags::DETACH)
            .expect("the tier is still mounted");
    }
}

#[test]
fn memory_tier_that_cannot_follow_a_move_stays_mounted() {
    let member = Member::new();
    let ([from, to, _], list) = (&member.dirs, Disks::initial(&member.dirs));
    let tier = MemoryTier::mount(from, "unsynced");
    let _others: Vec<_> = member.dirs[1..].iter().map(|dir| MemoryTier::mount(dir, "other")).collect();
    assert!(move_to(&list, to).is_err_and(|e| e.to_string().contains("another filesystem")));
    assert_eq!(settle(&member.dirs).expect("settles"), *from);

    fs::remove_file(from.join(LIST)).expect("loses the directory");
    assert!(fail_over(from, &member.dirs[1..]).expect("moves").is_some());
    assert_ne!(settle(&member.dirs).expect("settles"), *from);
    assert!(tier.0.join("unsynced").exists());
}
