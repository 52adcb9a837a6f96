//! Finds the files, live or in snapshots, whose stripes do not keep the promise of their policies.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use kos_core::promises::{Promises, StripedExtent};
use kos_core::{MetadataRead, SnapshotView, keys, read};
use kos_types::check::{CheckOptions, CheckSummary, Finding, FindingKind};
use kos_types::{FileKind, Ino, Policy, Result, StripeId};
use roaring::RoaringTreemap;

use super::inventory::Inventory;
use super::reporter::Reporter;
use super::verdict::{StripeCondition, Topology};
use crate::committer::NodeState;

/// The stripes whose shards a deep check reads together.
const BATCH_STRIPES: usize = 64;

pub(super) fn check(
    node: &NodeState,
    options: CheckOptions,
    verified: &mut RoaringTreemap,
    reporter: &Reporter<'_>,
    summary: &mut CheckSummary,
) -> Result<()> {
    let db = node.db.pin();
    let (tables, mut inventory) = (db.frozen(), Inventory::new(node, options, verified));
    let mut scan = FileScan::new(&tables, options.below.map(Ino), inventory.topology.clone(), reporter)?;
    let (stripes, extents) = scan.stripes()?;

    reporter.begin(if options.deep { "reading the stripes" } else { "locating the stripes" }, stripes.len());
    let mut ids = stripes.iter().map(StripeId).peekable();
    while ids.peek().is_some() {
        let mut batch = Vec::new();
        for id in ids.by_ref().take(BATCH_STRIPES) {
            // The check of the metadata reports a missing record.
            batch.extend(read::stripe(&tables, id)?.map(|stripe| (id, stripe)));
        }
        for (id, condition) in inventory.examine(&batch)? {
            scan.conditions.entry(condition).or_default().insert(id.0);
            summary.stripes += 1;
            summary.shards += u64::from(condition.shards);
        }
        reporter.progress(summary.stripes)?;
    }
    summary.bytes_verified = inventory.bytes_verified;
    for (silent, e) in inventory.silent {
        let detail = format!("node-{} did not list its shards, so they count as missing: {e}", silent.0);
        reporter.report(Finding { kind: FindingKind::Node, path: None, inode: None, detail })?;
    }

    let affected = scan.affected_files(extents)?;
    reporter.begin("listing the affected files", affected.len() as u64);
    for (done, ino) in (0..).zip(affected) {
        reporter.progress(done)?;
        scan.report_file(ino)?;
        if options.repair {
            node.stripes.recoding.add(ino, None);
        }
    }
    Ok(())
}

/// Returns the live and preserved extents whose keys start with `prefix`.
fn extents<'a, T: MetadataRead>(
    tables: &'a T,
    prefix: &[u8],
) -> impl Iterator<Item = Result<StripedExtent>> + use<'a, T> {
    let records =
        read::records(tables, prefix).chain(read::records(tables, &[keys::HISTORY, prefix].concat()));
    records
        .filter_map(|record| record.and_then(|(key, value)| StripedExtent::decode(&key, &value)).transpose())
}

struct FileScan<'a, T> {
    tables: &'a T,
    reporter: &'a Reporter<'a>,
    topology: Topology,
    promises: Promises<'a, T>,
    snapshot_names: BTreeMap<u64, String>,
    /// The file or directory to which the check is limited.
    below: Option<Ino>,
    /// The key prefix of the extents that may belong to the checked files.
    prefix: Vec<u8>,
    /// The examined stripes, by their condition.
    conditions: HashMap<StripeCondition, RoaringTreemap>,
}

impl<'a, T: MetadataRead> FileScan<'a, T> {
    fn new(
        tables: &'a T,
        below: Option<Ino>,
        topology: Topology,
        reporter: &'a Reporter<'a>,
    ) -> Result<Self> {
        let prefix = match below {
            Some(top)
                if read::inode(&SnapshotView::for_inode(tables, top)?, top.in_view(0))?.attr.kind
                    != FileKind::Dir =>
            {
                keys::extents(top.in_view(0))
            }
            _ => keys::EXTENTS.to_vec(),
        };
        let snapshots = kos_core::snapshots(tables)?.into_iter();
        let snapshot_names =
            snapshots.map(|one| (one.view, String::from_utf8_lossy(&one.name).into_owned())).collect();
        let promises = Promises::new(tables, topology.default_code())?.frozen();
        Ok(Self {
            tables,
            reporter,
            topology,
            promises,
            snapshot_names,
            below,
            prefix,
            conditions: HashMap::new(),
        })
    }

    /// Returns the views in which the extent belongs to a checked file, with that file's policy.
    fn policies(&mut self, extent: &StripedExtent) -> Result<Vec<(u64, Policy)>> {
        let all = self.promises.of(extent)?;
        let Some(top) = self.below else { return Ok(all) };
        let mut selected = Vec::new();
        for (view, policy) in all.into_iter().filter(|&(view, _)| [0, view].contains(&top.view())) {
            if read::is_below(
                &SnapshotView::for_inode(self.tables, top.in_view(view))?,
                extent.ino,
                top.in_view(0),
            )? {
                selected.push((view, policy));
            }
        }
        Ok(selected)
    }

    /// Returns the stripes of the checked files, and the number of scanned extents.
    fn stripes(&mut self) -> Result<(RoaringTreemap, u64)> {
        self.reporter.begin("finding the files' extents", 0);
        let (mut stripes, mut count) = (RoaringTreemap::new(), 0);
        for extent in extents(self.tables, &self.prefix) {
            let extent = extent?;
            if !stripes.contains(extent.stripe.0) && !self.policies(&extent)?.is_empty() {
                stripes.insert(extent.stripe.0);
            }
            count += 1;
            self.reporter.progress(count)?;
        }
        Ok((stripes, count))
    }

    /// Returns each view in which the extent is less safe than promised, with the verdict.
    fn verdicts(&mut self, extent: &StripedExtent) -> Result<Vec<(u64, (FindingKind, String))>> {
        let Some((&condition, _)) = self.conditions.iter().find(|(_, ids)| ids.contains(extent.stripe.0))
        else {
            return Ok(Vec::new());
        };
        let policies = self.policies(extent)?.into_iter();
        Ok(policies
            .filter_map(|(view, policy)| Some((view, self.topology.judge(condition, policy)?)))
            .collect())
    }

    fn affected_files(&mut self, total: u64) -> Result<BTreeSet<Ino>> {
        self.reporter.begin("comparing the extents with their policies", total);
        let mut affected = BTreeSet::new();
        for (done, extent) in (0..).zip(extents(self.tables, &self.prefix)) {
            let extent = extent?;
            if !affected.contains(&extent.ino) && !self.verdicts(&extent)?.is_empty() {
                affected.insert(extent.ino);
            }
            self.reporter.progress(done)?;
        }
        Ok(affected)
    }

    /// Reports the most serious verdict on a file in each view.
    fn report_file(&mut self, ino: Ino) -> Result<()> {
        let mut worst = BTreeMap::new();
        for extent in extents(self.tables, &keys::extents(ino)) {
            for (view, verdict) in self.verdicts(&extent?)? {
                if worst.get(&view).is_none_or(|known| verdict < *known) {
                    worst.insert(view, verdict);
                }
            }
        }
        for (view, (kind, detail)) in worst {
            let path = read::path_below_mount(&SnapshotView::for_inode(self.tables, ino.in_view(view))?, ino);
            let path = match (self.snapshot_names.get(&view), path) {
                (Some(name), Some(path)) => match path.strip_prefix("/mem/") {
                    Some(rest) => Some(format!("/snap/{name}/{rest}")),
                    // Snapshots show only that directory.
                    None => continue,
                },
                (_, path) => path,
            };
            self.reporter.report(Finding { kind, path, inode: Some(ino.in_view(view).0), detail })?;
        }
        Ok(())
    }
}
