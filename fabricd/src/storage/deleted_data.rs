//! Finds the lost stripes that hold only deleted data, so that their loss does not degrade the health.
//!
//! Automatic snapshots keep such stripes. So do unlinked files that are still open, or that the leader keeps for a
//! silent mount, and manual snapshots that were taken while such a file existed.

use std::collections::{BTreeMap, BTreeSet};

use kos_core::promises::{Promises, StripedExtent};
use kos_core::{MetadataRead, SnapshotView, auto_snapshots, keys, read};
use kos_types::{Geometry, Result, StripeId};

/// Returns the stripes that `is_lost` selects, and that neither a named file nor a file in a manual snapshot uses.
pub(crate) fn lost_stripes<T: MetadataRead>(
    tables: &T,
    is_lost: impl Fn(StripeId) -> bool,
) -> Result<Vec<StripeId>> {
    let automatic = auto_snapshots::names(tables)?;
    let manual =
        kos_core::snapshots(tables)?.into_iter().filter(|snapshot| !automatic.contains(&snapshot.name));
    let manual: BTreeSet<u64> = manual.map(|snapshot| snapshot.view).collect();
    let mut promises = Promises::new(tables, Geometry::DEFAULT)?.frozen();
    let mut is_reachable = |extent: &StripedExtent| -> Result<bool> {
        for (view, _) in promises.of(extent)? {
            // A snapshot shows only the files below `mem`.
            let is_shown = || -> Result<bool> {
                let snapshot = SnapshotView::for_inode(tables, extent.ino.in_view(view))?;
                Ok(read::path_below_mount(&snapshot, extent.ino).is_none_or(|path| path.starts_with("/mem/")))
            };
            if view == 0 || manual.contains(&view) && is_shown()? {
                return Ok(true);
            }
        }
        Ok(false)
    };

    // The live extents of named files need no scan, because a stripe's reference count reveals them.
    let unlinked = read::orphans(tables)?.into_iter().map(keys::extents);
    let mut deleted_refs = BTreeMap::<StripeId, u32>::new();
    for prefix in unlinked.chain([[keys::HISTORY, keys::EXTENTS].concat()]) {
        for record in read::records(tables, &prefix) {
            let (key, value) = record?;
            if let Some(extent) = StripedExtent::decode(&key, &value)?
                && is_lost(extent.stripe)
                && !is_reachable(&extent)?
            {
                *deleted_refs.entry(extent.stripe).or_default() += 1;
            }
        }
    }
    let mut stripes = Vec::new();
    for (id, refs) in deleted_refs {
        stripes.extend(read::stripe(tables, id)?.filter(|stripe| stripe.refs == refs).map(|_| id));
    }
    Ok(stripes)
}
