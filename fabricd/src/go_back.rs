//! Restores the metadata from a backup, offline, when no newer intact metadata exists.
//!
//! `Bereft::of` checks that a restore is needed. `Bereft::go_back` unpacks the backup, skips the IDs that may
//! have been issued since, rebuilds the shard index from the disks, and renames the result into place. No
//! data is deleted: the old metadata is moved aside, and `newer_shards` sets aside the shards that the backup
//! does not reference.

mod newer_shards;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use kos_core::numbers::{self, Lost};
use kos_core::{Changes, Pair, Tables as _, read};
use kos_rpc::backups::{self, Backup};
use kos_rpc::{Cluster, Disks, site};
use kos_store::Location;
use kos_types::state_files::{LEADS, RECORD, TABLES, WANTED};
use kos_types::{Error, Kind, NodeId, Result, StripeId, gone, whole_file};

use crate::committer::now;
use crate::metadata::backup;
use crate::rescue::shards::{Shards, segment_number};
use crate::rescue::tables::Frozen;
use crate::storage::abandoned;
use crate::storage::location::{ShardLocation, TierId};
use crate::storage::shards;

/// The directory in which the restored metadata is built before it is renamed into place.
const DRAFT: &str = "meta.of-backup";
/// Keys that a restore deletes because they apply only to the original database: its replication history, and
/// the record of whose shards it indexes.
const OF_ONE_COPY: [&[u8]; 2] = [b"h", b"l"];
/// IDs issued after the backup may still be in use by shards and programs, so a restore skips as many as
/// could have been issued. It assumes the backup's age plus `SECS_MIN`, capped at `SECS_MAX` (twelve days).
/// Each second accounts for at most one batch of stripe IDs and 131,072 commits.
const SECS_MIN: u64 = 1024;
const SECS_MAX: u64 = 1 << 20;
const SECS_OF_A_START: u64 = 8;
/// The number of shard index records processed per batch.
const AT_ONCE: usize = 8192;

/// A machine that has lost its metadata, and the backups from which it can be restored.
#[derive(Debug)]
pub struct Bereft {
    /// The machine's disks. `None` on a cluster member, whose shard index is separate from the metadata.
    disks: Option<Disks>,
    /// The directories that may contain metadata. The backup is restored into the first.
    dirs: Vec<PathBuf>,
    /// The available backups, newest first. Never empty.
    backups: Vec<(Backup, PathBuf)>,
}

fn at(path: &Path) -> impl Fn(io::Error) -> Error {
    move |e| Error::io(&path.display().to_string(), &e)
}

impl Bereft {
    /// Inspects the machine whose primary data directory is `state`, without changing anything.
    ///
    /// # Errors
    /// `NotFound` if there is no backup, `Exists` if newer intact metadata or a replica exists, or `Io`.
    pub fn of(state: &Path) -> Result<Self> {
        let mut homes = vec![state.to_owned()];
        let (disks, dirs, members) = if state.join(site::JOINED).exists() {
            (None, vec![state.join(site::COPY)], Vec::new())
        } else {
            let listed = Disks::read(state).map_err(at(state))?;
            let disks = listed.map_or_else(|| Disks::begun(&homes), |list| list.at(state));
            let dirs = disks.dirs();
            (Some(disks), dirs, Cluster::of(state)?.members)
        };
        homes.extend(members.iter().filter_map(|member| member.state.clone()));
        let mut all = Vec::new();
        for home in homes {
            let found = backups::list(&home).map_err(at(&home))?;
            all.extend(found.into_iter().map(|backup| (backup, backup.path(&home))));
        }
        all.sort_by_key(|(backup, _)| std::cmp::Reverse(*backup));
        let Some((newest, _)) = all.first() else {
            let what = "has no metadata backup; copy one into its backups/ directory from another machine";
            return Err(Error::new(Kind::NotFound, format!("{} {what}", state.display())));
        };
        for tables in dirs.iter().map(|dir| dir.join(TABLES)) {
            if backup::last_of_whole(&tables)?.is_some_and(|seq| seq.0 >= newest.seq) {
                let what = "is intact and newer than the backups; run the command without --from-backup";
                return Err(Error::new(Kind::Exists, format!("the metadata in {} {what}", tables.display())));
            }
        }
        if let Some(node) = crate::migrate::node_with_replica(state, &members)? {
            let what = format!("node {} has a metadata replica; run `kos recover` on that machine", node.0);
            return Err(Error::new(Kind::Exists, what));
        }
        Ok(Self { disks, dirs, backups: all })
    }

    /// Returns the newest backup and its path.
    #[must_use]
    pub fn newest(&self) -> &(Backup, PathBuf) {
        &self.backups[0]
    }

    /// Restores the newest intact backup, which the node uses at its next start. The node must not be
    /// running.
    ///
    /// # Errors
    /// `Io`. The restore can then be run again from the start.
    pub fn go_back(&self, say: &dyn Fn(&str)) -> Result<()> {
        let (dir, draft) = (&self.dirs[0], self.dirs[0].join(DRAFT));
        kos_types::make_dir(dir).map_err(at(dir))?;
        for (backup, path) in &self.backups {
            let (tables, files) = match backup::unpack(path, &draft) {
                Ok((tables, files)) => (Frozen::of(tables), files),
                Err(e) => {
                    say(&format!("{e}; skipping it"));
                    continue;
                }
            };
            let age = u64::try_from(now().secs.saturating_sub(backup.taken)).unwrap_or(SECS_MAX);
            tables.write(skip_numbers(&tables, age)?)?;
            tables.write(OF_ONE_COPY.map(|key| (key.to_vec(), None)))?;
            find_shards(&tables, self.disks.as_ref(), dir, say)?;
            tables.close()?;
            match self.disks {
                Some(_) => backup::set_apart(&draft)?,
                None => take_files(dir, &files, *backup).map_err(at(dir))?,
            }
            self.exchange(&draft, say).map_err(at(dir))?;
            say(&format!("restored the metadata as of {} from {}", backup.time(), path.display()));
            return Ok(());
        }
        gone(fs::remove_dir_all(&draft)).map_err(at(&draft))?;
        Err(Error::new(
            Kind::Io,
            "no usable backup was found; copy one from the backups/ directory of another machine",
        ))
    }

    /// Moves any existing metadata directories aside, and renames `draft` into place.
    fn exchange(&self, draft: &Path, say: &dyn Fn(&str)) -> io::Result<()> {
        for dir in self.dirs.iter().filter(|dir| dir.join(TABLES).exists()) {
            let aside = dir.join(format!("{TABLES}.before-{}", now().secs));
            fs::rename(dir.join(TABLES), &aside)?;
            File::open(dir)?.sync_all()?;
            say(&format!("moved the remains of the old metadata to {}", aside.display()));
        }
        let dir = &self.dirs[0];
        if self.disks.is_none() {
            gone(fs::remove_file(dir.join(LEADS)))?;
        }
        fs::rename(draft, dir.join(TABLES))?;
        File::open(dir)?.sync_all()?;
        if self.disks.is_none() { whole_file::write(dir, WANTED, b"") } else { Ok(()) }
    }
}

/// Returns the changes that skip all IDs which may have been issued in the `age` seconds since the backup.
fn skip_numbers(tables: &Frozen, age: u64) -> Result<Changes> {
    let secs = age.saturating_add(SECS_MIN).min(SECS_MAX);
    let state = read::state(tables)?;
    tables.write(abandoned::recovery(state, secs, 0))?;
    numbers::begin(tables, Lost::Any, secs / SECS_OF_A_START)
}

/// Rebuilds the shard index from the segments on `disks`. Shards may have moved since the backup, and startup
/// deletes whatever the index does not list. Shards that remain unreferenced are set aside in `state`.
fn find_shards(tables: &Frozen, disks: Option<&Disks>, state: &Path, say: &dyn Fn(&str)) -> Result<()> {
    let (mut segments, mut unread) = (BTreeMap::new(), Vec::new());
    for (place, dir) in disks.iter().flat_map(|disks| disks.all()).flat_map(kos_rpc::disks::Disk::places) {
        let Ok(entries) = fs::read_dir(&dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) else {
            say(&format!("{} cannot be read; assuming that its shards have not moved", dir.display()));
            unread.push(place);
            continue;
        };
        let numbered =
            |entry: &fs::DirEntry| Some((entry.path(), (place, segment_number(&entry.file_name())?)));
        segments.extend(entries.iter().filter_map(numbered));
    }
    let (mut from, end) = (shards::key(StripeId(0), 0), shards::key(StripeId(u64::MAX), u8::MAX));
    loop {
        let page = tables.scan(&from, &end, AT_ONCE)?;
        let Some((last, _)) = page.last() else { break };
        from = [last.as_slice(), &[0]].concat();
        let may_be_there = |spot: ShardLocation| match spot.tier {
            TierId::Disk => unread.contains(&spot.place),
            TierId::Memory | TierId::Nodes => disks.is_some(),
        };
        let old = page.into_iter().filter(|(_, value)| !ShardLocation::decode(value).is_ok_and(may_be_there));
        tables.write(old.map(|(key, _)| (key, None)))?;
    }
    if segments.is_empty() {
        return Ok(());
    }
    let found = Shards::find(segments.keys().cloned().collect(), say);
    for id in found.stripes() {
        let Some(stripe) = read::stripe(tables, id)? else { continue };
        let own = (0..).take(stripe.policy.geometry.n());
        let record = |index| {
            let (path, offset, len) = found.place(id, index, &stripe)?;
            let &(place, segment) = segments.get(path)?;
            let spot =
                ShardLocation { tier: TierId::Disk, place, location: Location { segment, offset, len } };
            Some((shards::key(id, index), spot.encode()))
        };
        tables
            .write(own.filter(|&index| stripe.placement.node(index) == NodeId::FIRST).filter_map(record))?;
    }
    newer_shards::set_aside(tables, &found, state, say)
}

/// Restores the cluster files and the Raft state into the replica directory `dir`, unless it has newer ones.
/// Older files could readmit a machine that was removed after the backup.
fn take_files(dir: &Path, files: &[Pair], backup: Backup) -> io::Result<()> {
    let is_newer = |name: &&str| {
        let changed = fs::metadata(dir.join(name)).and_then(|about| about.modified()).ok();
        let secs = changed.and_then(|changed| changed.duration_since(UNIX_EPOCH).ok());
        secs.is_some_and(|secs| secs.as_secs().cast_signed() > backup.taken)
    };
    // A former leader stores the cluster files individually instead of as one bundle.
    let has_led = dir.join(RECORD).exists() && !dir.join(site::SITE).exists();
    let has_site = is_newer(&site::SITE) || has_led && site::CHANGES.iter().any(is_newer);
    let has_record = kos_copies::kept_record(dir).is_ok_and(|kept| kept.is_some());
    for (name, is_there) in [(site::SITE, has_site), (RECORD, has_record)] {
        if let Some((_, bytes)) = files.iter().find(|(known, _)| known == name.as_bytes() && !is_there) {
            whole_file::write(dir, name, bytes)?;
        }
    }
    Ok(())
}
