//! Packing: joins small files that each have a stripe of their own into shared stripes, which saves most of the shards'
//! framing. A mount cannot do that itself, because it must store each file when the file is closed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_core::read;
use kos_core::record::ExtentLocation;
use kos_types::{ExtentPut, Ino, Kind, Op, Origin, Policy, Result, Seq, StripeId};

use super::pace::Pace;
use crate::committer::NodeState;
use crate::storage::packing::is_worth_packing;
use crate::storage::safety::has_too_few_disks;
use crate::sync::thread::{Stop, Worker};

const PERIOD: Duration = Duration::from_secs(1);
/// How long a file waits. Temporary files are deleted meanwhile, and the files of one directory collect.
const DELAY: Duration = Duration::from_secs(15);
/// The number of files that are sorted into stripes together.
pub(super) const ROUND_FILES: usize = 4096;
/// A stripe is complete at this size, which keeps the framing below 3% of the data.
const FULL_BYTES: u64 = 2 << 20;
/// Files that add up to less than this wait for others.
const BYTES_MIN: u64 = 512 << 10;
/// The most files in one stripe. Other metadata changes wait while the stripe is committed.
const FILES_MAX: usize = 128;

/// A file whose only extent has a small stripe to itself.
#[derive(Debug, Clone, Copy)]
struct SmallFile {
    ino: Ino,
    parent: Option<Ino>,
    policy: Policy,
    extent: ExtentPut,
    /// The commit that wrote the stripe.
    birth: Seq,
}

/// What to do with the stripes that a metadata backup refers to. That backup cannot restore a file once it is packed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BackedUp {
    Keep,
    /// Packs them too, which calls for a new backup.
    Replace,
}

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("packer", move |stop| {
        // The files that were too few for a stripe. They join the next round.
        let mut waiting = Vec::new();
        while stop.sleep(PERIOD) {
            if !node.stripes.has_headroom().unwrap_or(false) {
                continue;
            }
            let mut files = node.packing.take(DELAY, ROUND_FILES);
            if files.is_empty() {
                continue;
            }
            files.append(&mut waiting);
            match pack(&node, stop, &files, BackedUp::Keep) {
                Ok(left) => waiting.extend(left.into_iter().take(ROUND_FILES)),
                Err(e) => {
                    kos_types::log!("fabricd: cannot pack small files: {e}; retrying in {DELAY:?}");
                    files.into_iter().for_each(|ino| node.packing.add(ino));
                }
            }
        }
    })
}

/// Packs those of `files` that are worth it. Returns the files that were too few to fill a stripe.
pub(super) fn pack(node: &NodeState, stop: &Stop, files: &[Ino], backed_up: BackedUp) -> Result<Vec<Ino>> {
    let found = files.iter().filter_map(|&ino| examine(node, ino).transpose()).collect::<Result<_>>()?;
    let (stripes, left) = plan(found);
    let (mut pace, threads) = (Pace::new(&node.stripes, |_| None), node.stripes.repair_machines());
    for stripes in stripes.chunks(threads) {
        let (began, last_backup) = (Instant::now(), node.packing.backed_up());
        let kept = (backed_up == BackedUp::Keep).then_some(*last_backup);
        let results = kos_types::map_unordered(stripes, threads, |files| {
            write(node, &Vec::from_iter(files.iter().copied().filter(|file| Some(file.birth) > kept)))
        });
        drop(last_backup);
        node.packing.outdated_backups.fetch_add(u64::from(backed_up == BackedUp::Replace), Ordering::Relaxed);
        results.into_iter().collect::<Result<()>>()?;
        if !pace.rest(&node.stripes, stop, began, 0) {
            break;
        }
    }
    Ok(left.into_iter().map(|file| file.ino).collect())
}

fn examine(node: &NodeState, ino: Ino) -> Result<Option<SmallFile>> {
    let db = &*node.db;
    let (attr, policy) =
        match read::inode(db, ino).and_then(|inode| Ok((inode.attr, node.policies.of(db, ino)?))) {
            Err(e) if e.kind() == Kind::Stale => return Ok(None),
            found => found?,
        };
    let extents = read::starting(db, ino, 0, u64::MAX, 2)?;
    let [(off, record)] = &extents[..] else { return Ok(None) };
    let ExtentLocation::Stripe(id, at) = record.location else { return Ok(None) };
    let Some(stripe) = read::stripe(db, id)? else { return Ok(None) };
    // Evicting a file from a cache must free its space at once, which a shared stripe would prevent.
    let is_wanted = attr.nlink > 0 && !attr.is_evictable() && stripe.refs == 1 && stripe.policy == policy;
    if !(is_wanted && is_worth_packing(policy, stripe.len)) {
        return Ok(None);
    }
    let extent = ExtentPut { off: *off, len: record.len, stripe: id, at };
    Ok(Some(SmallFile { ino, parent: read::any_parent(db, ino)?, policy, extent, birth: stripe.birth }))
}

/// Divides files into stripes, and returns these and the files that are left over. The files of a directory stay
/// together, because they are likely to be deleted together.
fn plan(mut files: Vec<SmallFile>) -> (Vec<Vec<SmallFile>>, Vec<SmallFile>) {
    let bytes = |files: &[SmallFile]| files.iter().map(|file| file.extent.len).sum::<u64>();
    files.sort_unstable_by_key(|file| (file.parent, file.ino));
    files.dedup_by_key(|file| file.ino);
    let (mut stripes, mut open) = (Vec::new(), Vec::<Vec<SmallFile>>::new());
    for file in files {
        let at = open.iter().position(|stripe| stripe[0].policy == file.policy).unwrap_or(open.len());
        if at == open.len() {
            open.push(Vec::new());
        }
        open[at].push(file);
        if open[at].len() == FILES_MAX || bytes(&open[at]) >= FULL_BYTES {
            stripes.push(open.swap_remove(at));
        }
    }
    let (large, small): (Vec<_>, _) = open.into_iter().partition(|stripe| bytes(stripe) >= BYTES_MIN);
    stripes.extend(large);
    (stripes, small.concat())
}

fn write(node: &NodeState, files: &[SmallFile]) -> Result<()> {
    let [SmallFile { policy, .. }, _, ..] = *files else { return Ok(()) };
    let postpone = || files.iter().for_each(|file| node.packing.add(file.ino));
    if has_too_few_disks(policy, &node.stripes.pool.placement_view()) {
        postpone();
        return Ok(());
    }
    let mut extents: Vec<_> = files.iter().map(|file| (file.ino, file.extent)).collect();
    let (id, puts) =
        (node.ids.next(|| node.open_batch())?, Vec::from_iter(files.iter().map(|file| file.extent)));
    let id = match node.stripes.pack_on_node(id, policy, &puts) {
        Ok(()) => id,
        // The cluster is overloaded or incomplete, and a detour through the leader would make that worse.
        Err(e) if matches!(e.kind(), Kind::TimedOut | Kind::Busy) => {
            postpone();
            return Ok(());
        }
        Err(_) => match write_here(node, policy, &mut extents)? {
            Some(id) => id,
            None => return Ok(()),
        },
    };
    let (count, len) = (extents.len() as u64, extents.iter().map(|(_, put)| put.len).sum());
    match node.commit(Origin::default(), Op::Pack { stripe: (id, policy, len), extents }) {
        // The files or their policy have changed meanwhile.
        Err(e) if e.kind() == Kind::Busy => return Ok(()),
        committed => committed?,
    };
    node.counters.packed_files.fetch_add(count, Ordering::Relaxed);
    Ok(())
}

/// Reads the extents and writes their stripe on this machine. Leaves out the extents that are deleted or unreadable;
/// the read reports any damage. Returns `None` if too few remain.
fn write_here(
    node: &NodeState,
    policy: Policy,
    extents: &mut Vec<(Ino, ExtentPut)>,
) -> Result<Option<StripeId>> {
    let mut data = Vec::new();
    for (ino, put) in std::mem::take(extents) {
        let stripe = match node.stripes.read_verified(put.stripe) {
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Io) => continue,
            read => read?,
        };
        let start = data.len();
        data.resize(start + put.len as usize, 0);
        stripe.read(put.at as usize, &mut data[start..])?;
        extents.push((ino, put));
    }
    (extents.len() > 1).then(|| node.write_stripe(policy, &data)).transpose()
}

#[cfg(test)]
mod tests {
    use kos_types::Geometry;

    use super::*;

    fn file(ino: u64, len: u64, geometry: Geometry) -> SmallFile {
        let extent = ExtentPut { off: 0, len, stripe: StripeId(ino), at: 0 };
        let policy = Policy { geometry, ..Policy::default() };
        SmallFile { ino: Ino(ino), parent: Some(Ino(ino % 2)), policy, extent, birth: Seq(1) }
    }

    #[test]
    fn stripes_keep_directories_together_and_policies_apart() {
        let photos = (0..128).map(|ino| file(ino, 64 << 10, Geometry::DEFAULT));
        let others = (200..203).map(|ino| file(ino, 100 << 10, Geometry::FOR_TWO_DIRS));
        let (stripes, left) = plan(photos.clone().chain(others).chain(photos).collect());
        assert_eq!(Vec::from_iter(stripes.iter().map(Vec::len)), [32; 4]);
        for stripe in stripes {
            assert!(
                stripe.iter().all(|file| (file.parent, file.policy) == (stripe[0].parent, Policy::default()))
            );
        }
        assert_eq!(Vec::from_iter(left.iter().map(|file| file.ino.0)), [200, 202, 201]);
    }

    #[test]
    fn a_stripe_holds_a_bounded_number_of_tiny_files() {
        let (stripes, left) = plan((0..300).map(|ino| file(ino, 10, Geometry::DEFAULT)).collect());
        assert_eq!(
            (stripes.concat().len(), stripes.len(), left.len()),
            (2 * FILES_MAX, 2, 300 - 2 * FILES_MAX)
        );
    }
}
