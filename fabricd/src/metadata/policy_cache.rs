//! A cache of each inode's effective storage policy. Every flush needs the policy several times, and
//! computing it reads the attributes of all ancestor directories.

use std::sync::{Mutex, MutexGuard};

use kos_core::policy::{self, PolicySettings};
use kos_core::{MetadataRead, read};
use kos_types::{
    FileKind, GenerationalCache, Geometry, Ino, Policy, PolicyChange, ROOT, Reply, Result, Sharing, lock,
};

/// The number of cache partitions, each with its own lock.
const PARTITIONS: usize = 16;
/// Sets the size of the policy cache. Each cache partition has two sets of entries, a newer and an older
/// generation. Each generation holds up to this many inodes.
///
/// The whole cache then takes about 6 MiB. That is enough for all files that have buffered writes on a busy
/// mount.
const GENERATION: usize = 4096;

/// One independently locked partition of the policy cache.
struct PolicyPartition {
    /// Each inode's effective policy attributes, including the inherited ones.
    effective: GenerationalCache<Ino, PolicySettings>,
    /// The number of invalidations so far. A lookup compares this count before and after reading the
    /// metadata, and caches its result only if the count is unchanged.
    invalidations: u64,
}

impl PolicyPartition {
    fn invalidate(&mut self, ino: Ino) {
        self.effective.remove(&ino);
        self.invalidations += 1;
    }

    fn invalidate_all(&mut self) {
        self.effective.clear();
        self.invalidations += 1;
    }
}

/// A cache of the effective storage policies of inodes.
pub(crate) struct PolicyCache {
    partitions: [Mutex<PolicyPartition>; PARTITIONS],
    /// The default erasure code, for files whose attributes specify none.
    geometry: Mutex<Geometry>,
}

impl PolicyCache {
    pub(crate) fn new(geometry: Geometry) -> Self {
        let part = || {
            Mutex::new(PolicyPartition { effective: GenerationalCache::new(GENERATION), invalidations: 0 })
        };
        Self { partitions: [(); PARTITIONS].map(|()| part()), geometry: Mutex::new(geometry) }
    }

    /// Sets the default erasure code, for files whose attributes specify none.
    pub(crate) fn set_default_geometry(&self, geometry: Geometry) {
        *lock(&self.geometry) = geometry;
    }

    fn partition(&self, ino: Ino) -> MutexGuard<'_, PolicyPartition> {
        lock(&self.partitions[(ino.0 % PARTITIONS as u64) as usize])
    }

    /// Returns the effective storage policy of `ino`. This is a cached [`policy::of`].
    pub(crate) fn of<T: MetadataRead>(&self, tables: &T, ino: Ino) -> Result<Policy> {
        let geometry = *lock(&self.geometry);
        self.effective(tables, ino)?.policy(geometry)
    }

    /// Returns the effective sharing mode of `ino`. This is a cached [`policy::sharing`].
    pub(crate) fn sharing<T: MetadataRead>(&self, tables: &T, ino: Ino) -> Result<Sharing> {
        Ok(self.effective(tables, ino)?.sharing())
    }

    /// Returns the effective settings of `ino`. This is a cached [`policy::effective_settings`].
    pub(crate) fn effective<T: MetadataRead>(&self, tables: &T, ino: Ino) -> Result<PolicySettings> {
        // Walk up the directory tree until an inode is found in the cache. Collect the policy attributes of
        // each inode on the way.
        //
        // Before reading an inode, remember how often its cache partition has been invalidated. The second
        // loop uses that count to detect concurrent changes.
        let mut path: Vec<(Ino, u64, PolicySettings)> = Vec::new();
        let (mut at, mut above, mut uncached) = (ino, PolicySettings::default(), PolicySettings::default());
        while path.len() < policy::DEPTH_MAX {
            let seen = {
                let mut part = self.partition(at);
                if let Some(attrs) = part.effective.get(&at) {
                    above = attrs;
                    break;
                }
                part.invalidations
            };
            let own = PolicySettings::of(tables, at)?;
            path.push((at, seen, own));
            if at == ROOT || own.is_complete() {
                break;
            }
            match read::parents(tables, at)?[..] {
                [up] => at = up,
                [first, ref others @ ..] => {
                    let by_name = |dir| self.effective(tables, dir).map(|inherited| own.or(inherited));
                    let safest = others.iter().try_fold(by_name(first)?, |safest, &dir| {
                        by_name(dir).map(|other| safest.safest(other))
                    })?;
                    path.pop();
                    path.push((at, seen, safest));
                    break;
                }
                [] => {
                    let Some(dir) = read::tmpfile_dir(tables, at)? else { break };
                    // An unnamed (`O_TMPFILE`) file inherits its policy from the directory in which it was
                    // created. Do not cache the file's policy, because removing that directory would not
                    // invalidate the cache entry.
                    path.pop();
                    uncached = own;
                    at = dir;
                }
            }
        }
        // Walk back down the directory tree, and compute and cache each inode's policy. Stop caching at the
        // first inode that may have changed since it was read. The inodes below inherit its policy, so their
        // results may be stale too.
        let mut is_valid = true;
        for (ino, seen, own) in path.into_iter().rev() {
            above = own.or(above);
            let mut part = self.partition(ino);
            is_valid &= part.invalidations == seen;
            if is_valid {
                part.effective.insert(ino, above);
            }
        }
        Ok(if uncached == PolicySettings::default() { above } else { uncached.or(above) })
    }

    /// Updates the cache after a metadata command has been committed. Each affected entry is either updated
    /// or invalidated. Call this before writing the next metadata change.
    pub(crate) fn applied(&self, change: PolicyChange, reply: &Reply) {
        let forget = |ino| self.partition(ino).invalidate(ino);
        match (change, reply) {
            (PolicyChange::Unchanged, _) => (),
            (PolicyChange::New(dir), Reply::Attr(file)) => {
                let attrs = self.partition(dir).effective.get(&dir);
                if let Some(attrs) = attrs {
                    self.partition(file.ino).effective.insert(file.ino, attrs);
                }
            }
            (PolicyChange::Of(ino), _) => forget(ino),
            (PolicyChange::OfReply, Reply::Unlinked(gone)) => forget(gone.ino),
            (PolicyChange::OfReply, Reply::Renamed { moved, replaced }) if moved.kind != FileKind::Dir => {
                forget(moved.ino);
                replaced.iter().for_each(|gone| forget(gone.ino));
            }
            _ => self.invalidate_all(),
        }
    }

    /// Invalidates the whole cache. Use this after a change that could affect the policy of any inode.
    pub(crate) fn invalidate_all(&self) {
        // Lock all partitions before clearing any of them. Otherwise another thread could read a stale policy
        // from one partition, and use it to fill a partition that was already cleared.
        self.partitions.each_ref().map(lock).iter_mut().for_each(|part| part.invalidate_all());
    }
}

#[cfg(test)]
mod tests {
    use kos_core::{InMemoryMetadata, apply, initialise};
    use kos_types::{Class, Command, Cred, JobOp, Op, Origin, RenameMode, Time, XattrMode};

    use super::*;

    struct Fs {
        tables: InMemoryMetadata,
        policies: PolicyCache,
    }

    impl Fs {
        fn new() -> Self {
            let (tables, policies) = (InMemoryMetadata::default(), PolicyCache::new(Geometry::DEFAULT));
            let mut fs = Self { tables, policies };
            fs.tables.write(initialise(Time::default()));
            fs
        }

        fn run(&mut self, op: Op) -> Reply {
            let command =
                Command { now: Time::default(), origin: Origin::default(), op, placements: Vec::new() };
            let applied = apply(&self.tables, &command).expect("applies");
            self.tables.write(applied.changes);
            self.policies.applied(command.op.effects().policies, &applied.reply);
            applied.reply
        }

        fn make(&mut self, parent: Ino, name: &str, kind: FileKind) -> Ino {
            let (name, cred) = (name.as_bytes().to_vec(), Cred { uid: 0, gid: 0 });
            let op =
                Op::Create { parent, name, kind, mode: 0o777, umask: 0, cred, rdev: 0, target: Vec::new() };
            match self.run(op) {
                Reply::Attr(attr) => attr.ino,
                other => panic!("{other:?}"),
            }
        }

        fn set_class(&mut self, ino: Ino, class: &str) {
            let (name, value) = (policy::DURABILITY.to_vec(), class.as_bytes().to_vec());
            self.run(Op::SetXattr { ino, name, value, mode: XattrMode::Any });
        }

        fn rename(&mut self, from: (Ino, &str), to: (Ino, &str), mode: RenameMode) {
            let (name, new_name) = (from.1.as_bytes().to_vec(), to.1.as_bytes().to_vec());
            self.run(Op::Rename { parent: from.0, name, new_parent: to.0, new_name, mode });
        }

        /// Asserts that the cache agrees with the metadata for `inodes`, on both the first and a repeated
        /// lookup.
        fn check(&self, inodes: &[Ino]) {
            for round in ["first", "again"] {
                for &ino in inodes {
                    let known = self.policies.of(&self.tables, ino).expect("policy");
                    assert_eq!(known, policy::of(&self.tables, ino).expect("policy"), "{round} {ino:?}");
                }
            }
        }
    }

    #[test]
    fn cache_matches_the_store_after_each_change() {
        let mut fs = Fs::new();
        let memory = fs.make(ROOT, "memory", FileKind::Dir);
        fs.set_class(memory, "memory");
        let dir = fs.make(memory, "dir", FileKind::Dir);
        let scratch = fs.make(ROOT, "scratch", FileKind::Dir);
        fs.set_class(scratch, "scratch");
        fs.check(&[memory, dir, scratch, ROOT]);
        let file = fs.make(dir, "file", FileKind::File);
        assert_eq!(
            fs.policies
                .partition(file)
                .effective
                .get(&file)
                .and_then(|attrs| attrs.policy(Geometry::DEFAULT).ok())
                .map(|p| p.class),
            Some(Class::Memory)
        );
        let other = fs.make(scratch, "other", FileKind::File);
        let all = [ROOT, memory, dir, scratch, file, other];
        fs.check(&all);
        fs.rename((memory, "dir"), (scratch, "dir"), RenameMode::NoReplace);
        fs.check(&all);
        fs.rename((scratch, "dir"), (ROOT, "memory"), RenameMode::Exchange);
        fs.check(&all);
        fs.rename((ROOT, "scratch"), (ROOT, "elsewhere"), RenameMode::Replace);
        fs.check(&all);
        fs.rename((scratch, "other"), (ROOT, "other"), RenameMode::Replace);
        fs.check(&all);
        fs.set_class(file, "scratch");
        fs.check(&all);
        fs.run(Op::RemoveXattr { ino: file, name: policy::DURABILITY.to_vec() });
        fs.check(&all);
        fs.run(Op::SetXattr {
            ino: memory,
            name: policy::TYPE.to_vec(),
            value: b"SYSTEM".to_vec(),
            mode: XattrMode::Any,
        });
        fs.check(&all);
        fs.run(Op::Job(JobOp::Quotas("[memory.SYSTEM]\npin = 'none'\n".into())));
        fs.check(&all);
        fs.run(Op::SetXattr {
            ino: file,
            name: b"user.other".to_vec(),
            value: Vec::new(),
            mode: XattrMode::Any,
        });
        fs.check(&all);
        // A file with hard links in two directories inherits its policy from the older directory. When one
        // link is removed, it inherits from the remaining directory. With no links left, it inherits nothing.
        fs.set_class(ROOT, "disk");
        let (first, second) = (fs.make(ROOT, "a", FileKind::Dir), fs.make(ROOT, "b", FileKind::Dir));
        fs.set_class(first, "memory");
        let linked = fs.make(second, "x", FileKind::File);
        let all = [linked, first, second];
        fs.check(&all);
        fs.run(Op::Link { ino: linked, parent: first, name: b"x".to_vec() });
        fs.check(&all);
        fs.run(Op::Unlink { parent: first, name: b"x".to_vec() });
        fs.check(&all);
        let over = fs.make(second, "y", FileKind::File);
        fs.check(&[over]);
        fs.rename((second, "x"), (second, "y"), RenameMode::Replace);
        fs.check(&[linked, over]);
        fs.run(Op::Unlink { parent: second, name: b"y".to_vec() });
        fs.check(&all);
    }

    #[test]
    fn unnamed_file_follows_its_directory_policy() {
        let mut fs = Fs::new();
        let top = fs.make(ROOT, "top", FileKind::Dir);
        fs.set_class(top, "memory");
        let dir = fs.make(top, "dir", FileKind::Dir);
        fs.check(&[top, dir]);
        let op = Op::CreateUnnamed { parent: dir, mode: 0o600, umask: 0, cred: Cred { uid: 0, gid: 0 } };
        let made = [0, 1].map(|_| match fs.run(op.clone()) {
            Reply::Attr(attr) => attr.ino,
            other => panic!("{other:?}"),
        });
        let is = |fs: &Fs, class| {
            fs.check(&made);
            for ino in made {
                assert_eq!(fs.policies.of(&fs.tables, ino).map(|policy| policy.class), Ok(class));
            }
        };
        is(&fs, Class::Memory);
        fs.set_class(top, "scratch");
        is(&fs, Class::Scratch);
        fs.set_class(dir, "memory");
        is(&fs, Class::Memory);
        fs.run(Op::RemoveXattr { ino: dir, name: policy::DURABILITY.to_vec() });
        is(&fs, Class::Scratch);
        fs.run(Op::Rmdir { parent: top, name: b"dir".to_vec() });
        is(&fs, Class::Disk);
        fs.run(Op::Reap { ino: dir });
        is(&fs, Class::Disk);
        fs.run(Op::Link { ino: made[0], parent: top, name: b"first".to_vec() });
        fs.check(&made);
        assert_eq!(fs.policies.of(&fs.tables, made[0]).map(|policy| policy.class), Ok(Class::Scratch));
        fs.run(Op::Unlink { parent: top, name: b"first".to_vec() });
        fs.check(&made);
        // Delete a directory from which an unnamed file inherits its policy. The directory's policy attribute
        // disappears with it, so the cache must stop applying that attribute to the file.
        let last = fs.make(ROOT, "last", FileKind::Dir);
        fs.set_class(last, "memory");
        let op = Op::CreateUnnamed { parent: last, mode: 0o600, umask: 0, cred: Cred { uid: 0, gid: 0 } };
        let Reply::Attr(attr) = fs.run(op) else { panic!("attributes") };
        fs.check(&[attr.ino]);
        fs.run(Op::Rmdir { parent: ROOT, name: b"last".to_vec() });
        fs.check(&[attr.ino]);
        fs.run(Op::Reap { ino: last });
        fs.check(&[attr.ino]);
    }

    #[test]
    fn cache_size_is_bounded() {
        let fs = Fs::new();
        let files = 5 * PARTITIONS * GENERATION / 2;
        for i in 0..files as u64 {
            fs.policies.partition(Ino(i)).effective.insert(Ino(i), PolicySettings::default());
        }
        let held = (0..files as u64)
            .map(Ino)
            .filter(|ino| fs.policies.partition(*ino).effective.get(ino).is_some())
            .count();
        assert!((PARTITIONS * GENERATION..=2 * PARTITIONS * GENERATION).contains(&held), "{held}");
    }
}
