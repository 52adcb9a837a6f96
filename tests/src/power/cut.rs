//! Computes which unsynced changes survive a simulated power cut. The result is deterministic for a given
//! seed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::content::{Content, ContentChange};
use super::disk::{self, Inode, NameChange, ROOT, SimulatedDisk};
use crate::Rng;

/// How a power cut treats changes that were not synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerCut {
    /// No unsynced change survives.
    Nothing,
    /// All unsynced changes survive, as if they had been written back just before the power cut.
    Everything,
    /// Simulates a disk that writes changes back in order. Directory changes survive up to a random point in
    /// their sequence. For each file, one write is chosen at random. Earlier writes survive, the chosen write
    /// survives in part, and later writes are lost.
    Prefix,
    /// Simulates a disk that writes changes back in any order. A random selection of the sectors or pages of
    /// each write survives. Some directory changes depend on earlier ones, and can survive only together with
    /// them.
    Pieces,
}

impl PowerCut {
    /// Picks a kind of power cut at random. It favours `Prefix` and `Pieces`, in which only some unsynced
    /// changes survive.
    #[must_use]
    pub fn choose(rng: &mut Rng) -> Self {
        match rng.below(6) {
            0 => Self::Nothing,
            1 => Self::Everything,
            2 | 3 => Self::Prefix,
            _ => Self::Pieces,
        }
    }
}

impl SimulatedDisk {
    /// Returns the state of the disk after a power cut of the given kind.
    #[must_use]
    pub fn after_power_cut(&self, cut: PowerCut, rng: &mut Rng) -> Self {
        let mut names = self.durable_names.clone();
        for change in surviving_names(&self.unsynced_names, cut, rng) {
            disk::apply_name_change(&mut names, change);
        }
        let mut after = Self { ignores_fsync: self.ignores_fsync, ..Self::new(self.capacity) };
        after.next_ino = self.next_ino;
        // Walk the tree from the root, so that unreachable inodes are dropped.
        let mut wanted = vec![ROOT];
        while let Some(dir) = wanted.pop() {
            for (name, &ino) in names.range((dir, Vec::new())..(dir + 1, Vec::new())) {
                let old = &self.inodes[&ino];
                let content = surviving_content(old, cut, rng);
                let new = after.inodes.entry(ino).or_insert_with(|| Inode::new(old.meta, content));
                new.links += 1;
                if old.meta.is_dir && new.links == 1 {
                    wanted.push(ino);
                }
                after.names.insert(name.clone(), ino);
            }
        }
        after.durable_names = BTreeMap::clone(&after.names);
        after
    }
}

fn surviving_names(unsynced: &VecDeque<NameChange>, cut: PowerCut, rng: &mut Rng) -> Vec<NameChange> {
    let upto = match cut {
        PowerCut::Nothing => 0,
        PowerCut::Everything | PowerCut::Pieces => unsynced.len(),
        PowerCut::Prefix => rng.below(unsynced.len() as u64 + 1) as usize,
    };
    let (mut names, mut inodes) = (BTreeSet::new(), BTreeSet::new());
    let mut survive = |change: &&NameChange| {
        if cut != PowerCut::Pieces {
            return true;
        }
        let lost = rng.below(2) == 0
            || change.set.iter().any(|(name, _)| names.contains(name))
            || change.inodes.iter().any(|ino| inodes.contains(ino));
        if lost {
            names.extend(change.set.iter().map(|(name, _)| name.clone()));
            inodes.extend(change.inodes.iter().copied());
        }
        !lost
    };
    unsynced.iter().take(upto).filter(|change| survive(change)).cloned().collect()
}

fn surviving_content(inode: &Inode, cut: PowerCut, rng: &mut Rng) -> Content {
    let mut content = inode.durable.clone();
    let changes = inode.unsynced.len() as u64;
    match cut {
        PowerCut::Nothing => {}
        PowerCut::Everything => inode.unsynced.iter().for_each(|change| content.apply(change)),
        PowerCut::Prefix => {
            let whole = rng.below(changes + 1) as usize;
            inode.unsynced.iter().take(whole).for_each(|change| content.apply(change));
            if let Some(torn) = inode.unsynced.get(whole) {
                apply_pieces(&mut content, torn, rng.below(101), rng);
            }
        }
        PowerCut::Pieces => {
            // Pick a survival rate per file, so that some files lose almost nothing and others almost
            // everything.
            let percent = rng.below(101);
            inode.unsynced.iter().for_each(|change| apply_pieces(&mut content, change, percent, rng));
        }
    }
    content
}

/// Applies random parts of a change to `content`. Each sector or page is applied with the given probability,
/// in percent.
fn apply_pieces(content: &mut Content, change: &ContentChange, percent: u64, rng: &mut Rng) {
    let mut kept = || rng.below(100) < percent;
    match change {
        ContentChange::Write(at, data) => {
            // Tear the write at either sector or page boundaries.
            let piece = if kept() { 512 } else { 4096 };
            let end = at + data.len() as u64;
            let mut from = *at;
            while from < end {
                let to = end.min((from / piece + 1) * piece);
                if kept() {
                    content.write(from, &data[(from - at) as usize..(to - at) as usize]);
                }
                from = to;
            }
            // Sometimes extend the file even though the end of the write was lost, because a new file size
            // can reach the disk before the data does.
            if kept() && content.size() < end {
                content.resize(end);
            }
        }
        ContentChange::Size(_) | ContentChange::Punch(_) => {
            if kept() {
                content.apply(change);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::super::disk::Meta;
    use super::*;

    const FILE: Meta = Meta { is_dir: false, mode: 0o644, uid: 0, gid: 0, mtime: UNIX_EPOCH };
    const DIR: Meta = Meta { is_dir: true, ..FILE };
    const CUTS: [PowerCut; 4] = [PowerCut::Nothing, PowerCut::Everything, PowerCut::Prefix, PowerCut::Pieces];

    fn disk() -> SimulatedDisk {
        SimulatedDisk::new(1 << 30)
    }

    fn name(dir: u64, name: &str) -> (u64, Vec<u8>) {
        (dir, name.as_bytes().to_vec())
    }

    /// Returns the disks that result from 100 power cuts of each kind.
    fn cuts(disk: &SimulatedDisk) -> Vec<(PowerCut, SimulatedDisk)> {
        let mut rng = Rng::new(5);
        let mut cuts = Vec::new();
        for _ in 0..100 {
            cuts.extend(CUTS.map(|cut| (cut, disk.after_power_cut(cut, &mut rng))));
        }
        cuts
    }

    fn content(disk: &SimulatedDisk, path: &(u64, Vec<u8>)) -> Option<Vec<u8>> {
        let ino = disk.lookup(path).ok()?;
        Some(disk.read(ino, 0, usize::MAX).expect("a name has its inode"))
    }

    #[test]
    fn synced_bytes_under_synced_names_always_survive() {
        let (mut disk, path) = (disk(), name(ROOT, "file"));
        let ino = disk.create(path.clone(), FILE).expect("new");
        let old = vec![1; 10_000];
        disk.write(ino, 0, &old).expect("fits");
        disk.fsync(ino).expect("there");
        assert!(cuts(&disk).iter().any(|(_, after)| content(after, &path).is_none()), "no fsync of the name");
        disk.fsync_dir(ROOT);
        disk.write(ino, 10_000, &[2; 10_000]).expect("fits");
        for (cut, after) in cuts(&disk) {
            let found = content(&after, &path).expect("the name is stable");
            assert!(found.starts_with(&old), "{cut:?}");
            let rest = &found[10_000..];
            assert!(rest.len() <= 10_000 && rest.iter().all(|&b| b == 0 || b == 2), "{cut:?}");
            match cut {
                PowerCut::Nothing => assert_eq!(found, old),
                PowerCut::Everything => assert_eq!(rest, [2; 10_000]),
                PowerCut::Prefix | PowerCut::Pieces => {}
            }
        }
    }

    #[test]
    fn unsynced_writes_are_torn_and_reordered() {
        let (mut disk, path) = (disk(), name(ROOT, "file"));
        let ino = disk.create(path.clone(), FILE).expect("new");
        disk.write(ino, 0, &[1; 64 << 10]).expect("fits");
        disk.fsync(ino).expect("there");
        disk.fsync_dir(ROOT);
        for at in 0..8 {
            disk.write(ino, at * (8 << 10), &[2; 8 << 10]).expect("fits");
        }
        let found: Vec<_> =
            cuts(&disk).iter().map(|(cut, after)| (*cut, content(after, &path).expect("a name"))).collect();
        assert!(
            disk.inodes[&ino].current
                == disk.after_power_cut(PowerCut::Everything, &mut Rng::new(1)).inodes[&ino].current
        );
        let is = |wanted: PowerCut, sign: fn(&[u8]) -> bool| {
            found.iter().any(|(cut, bytes)| *cut == wanted && sign(bytes))
        };
        let sectors = |bytes: &[u8]| bytes.chunks(512).map(|s| s[0]).collect::<Vec<u8>>();
        for (_, bytes) in &found {
            assert!(bytes.chunks(512).all(|s| s.iter().all(|&b| b == s[0])), "a sector is atomic");
        }
        assert!(is(PowerCut::Prefix, |b| b[0] == 2 && b[(64 << 10) - 1] == 1), "a prefix");
        assert!(
            is(PowerCut::Pieces, |b| b[0] == 1 && b[(64 << 10) - 1] == 2),
            "a later write without the first"
        );
        let torn = |bytes: &[u8]| sectors(bytes).chunks(8).any(|page| page.iter().any(|&s| s != page[0]));
        assert!(found.iter().any(|(_, bytes)| torn(bytes)), "a torn page");
    }

    #[test]
    fn a_rename_is_all_or_nothing_and_waits_for_the_directory() {
        let (mut disk, old, new) = (disk(), name(ROOT, "old"), name(ROOT, "new"));
        for (path, byte) in [(&old, 1), (&new, 2)] {
            let ino = disk.create(path.clone(), FILE).expect("new");
            disk.write(ino, 0, &[byte]).expect("fits");
            disk.fsync(ino).expect("there");
        }
        disk.fsync_dir(ROOT);
        disk.rename(new.clone(), old.clone(), true).expect("renames");
        let mut seen = BTreeSet::new();
        for (_, after) in cuts(&disk) {
            seen.insert((content(&after, &old), content(&after, &new)));
        }
        let before = (Some(vec![1]), Some(vec![2]));
        let done = (Some(vec![2]), None);
        assert_eq!(seen, BTreeSet::from([before, done.clone()]));
        disk.fsync_dir(ROOT);
        for (_, after) in cuts(&disk) {
            assert_eq!((content(&after, &old), content(&after, &new)), done);
        }
    }

    #[test]
    fn changes_that_build_on_lost_ones_are_lost() {
        let mut disk = disk();
        let ino = disk.create(name(ROOT, "a"), FILE).expect("new");
        disk.rename(name(ROOT, "a"), name(ROOT, "b"), true).expect("renames");
        disk.rename(name(ROOT, "b"), name(ROOT, "c"), true).expect("renames");
        disk.create(name(ROOT, "a"), FILE).expect("new");
        for (cut, after) in cuts(&disk) {
            let at = ["a", "b", "c"].map(|n| after.lookup(&name(ROOT, n)).ok());
            assert!(at.iter().filter(|&&i| i == Some(ino)).count() <= 1, "{cut:?}: {at:?}");
        }
    }

    #[test]
    fn losing_a_directory_loses_its_entries() {
        let mut disk = disk();
        let dir = disk.create(name(ROOT, "dir"), DIR).expect("new");
        let ino = disk.create(name(dir, "file"), FILE).expect("new");
        disk.fsync(ino).expect("there");
        disk.fsync_dir(dir);
        let lost = disk.after_power_cut(PowerCut::Nothing, &mut Rng::new(1));
        assert_eq!((lost.names.len(), lost.inodes.len()), (0, 1));
        disk.fsync_dir(ROOT);
        let kept = disk.after_power_cut(PowerCut::Nothing, &mut Rng::new(1));
        assert_eq!(kept.lookup(&name(dir, "file")), Ok(ino));
    }

    #[test]
    fn an_unlink_that_is_not_synced_may_be_undone() {
        let (mut disk, path) = (disk(), name(ROOT, "file"));
        let ino = disk.create(path.clone(), FILE).expect("new");
        disk.write(ino, 0, b"kept").expect("fits");
        disk.fsync(ino).expect("there");
        disk.fsync_dir(ROOT);
        disk.remove(path.clone(), false).expect("removes");
        assert_eq!(disk.bytes_used(), 0);
        let after = disk.after_power_cut(PowerCut::Nothing, &mut Rng::new(1));
        assert_eq!(content(&after, &path), Some(b"kept".to_vec()));
        disk.fsync_dir(ROOT);
        assert_eq!(disk.inodes.len(), 1, "its bytes are given back");
    }

    #[test]
    fn memory_is_bounded_without_any_fsync() {
        let mut disk = SimulatedDisk::new(8 << 20);
        for round in 0..200 {
            let path = name(ROOT, &format!("file{round}"));
            let ino = disk.create(path.clone(), FILE).expect("new");
            disk.write(ino, 0, &[1; 1 << 20]).expect("fits");
            disk.remove(path, false).expect("removes");
        }
        let bytes = |inode: &Inode| inode.current.bytes() + inode.durable.bytes();
        assert!(disk.inodes.values().map(bytes).sum::<u64>() < 300 << 20);
    }

    #[test]
    fn a_lying_disk_loses_what_it_acked() {
        let mut disk = SimulatedDisk { ignores_fsync: true, ..SimulatedDisk::new(1 << 20) };
        let ino = disk.create(name(ROOT, "file"), FILE).expect("new");
        disk.fsync(ino).expect("there");
        disk.fsync_dir(ROOT);
        assert_eq!(disk.after_power_cut(PowerCut::Nothing, &mut Rng::new(1)).names.len(), 0);
    }

    #[test]
    fn power_cut_is_deterministic_for_a_seed() {
        let mut disk = disk();
        for file in 0..10 {
            let ino = disk.create(name(ROOT, &file.to_string()), FILE).expect("new");
            disk.write(ino, 0, &[file; 20_000]).expect("fits");
        }
        let once = |seed| format!("{:?}", disk.after_power_cut(PowerCut::Pieces, &mut Rng::new(seed)));
        assert_eq!(once(3), once(3));
        assert!((4..9).any(|seed| once(seed) != once(3)));
    }
}
