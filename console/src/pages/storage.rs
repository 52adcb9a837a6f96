//! The storage page: redundancy, memory tier usage, disks, snapshots, latencies and quotas.

use super::{PageFrame, rebuild, remarks, truncated};
use crate::amount::{Bar, count, duration, size};
use crate::cluster::{ClusterStatus, KeyValues};
use crate::jobs::since;
use crate::metrics::{CallLatency, MetricSamples, integer, number};
use crate::source::MountAccess;
use askama::Template;
use kos_types::accounts::show_user;
use kos_view::status::{StatusFields, format_span};
use std::collections::BTreeMap;
use std::io;

const QUOTAS_MAX: usize = 20;
const DISKS_MAX: usize = 40;
/// The maximum number of rows in each of these tables: memory types, snapshots, slow calls and cached sealed
/// files.
const ROWS_MAX: usize = 12;

#[derive(Debug, Template)]
#[template(path = "storage.html")]
pub(crate) struct StoragePage {
    pub(crate) frame: PageFrame,
    pub(crate) remarks: Vec<String>,
    pub(crate) shares: Vec<LimitedUsage>,
    pub(crate) disks: Vec<DiskRow>,
    pub(crate) disks_more: usize,
    /// One row per stripe condition: a description, the number of stripes, and whether to highlight the row
    /// as a problem.
    pub(crate) stripes: Vec<(String, String, bool)>,
    pub(crate) rebuild: Option<(String, Bar)>,
    /// One row per memory type: its name, and its free, used, pinned, dirty, shared and spilled bytes.
    pub(crate) types: Vec<(String, [String; 6])>,
    /// One row per snapshot: its name, the bytes that it retains, and the bytes that deleting it would free.
    pub(crate) held: Vec<[String; 3]>,
    /// One row per node: its name, and the number and total size of the sealed (immutable) files that it
    /// caches.
    pub(crate) copies: Vec<[String; 3]>,
    /// One table row for each of the largest cache directories. The five strings are its inode count, open
    /// count, hit rate, evictions and the age of files at eviction.
    pub(crate) caches: Vec<(LimitedUsage, [String; 5])>,
    pub(crate) upstreams: Vec<UpstreamRow>,
    pub(crate) upstreams_more: usize,
    pub(crate) calls: Vec<CallLatency>,
    /// One row per slow call: duration, operation, host, user and age.
    pub(crate) slow: Vec<[String; 5]>,
    pub(crate) quotas: Vec<LimitedUsage>,
    pub(crate) quotas_more: usize,
}

/// The used bytes and optional limit of a quota or of a share. A share is a named portion of the memory tier,
/// the RAM that stores file data.
#[derive(Debug)]
pub(crate) struct LimitedUsage {
    pub(crate) name: String,
    pub(crate) used: u64,
    pub(crate) most: Option<u64>,
    /// The used inodes and their limit, if there is a limit.
    inodes: Option<(u64, u64)>,
}

impl LimitedUsage {
    /// Returns the usage and the limit of the resource that is closest to its limit.
    fn tightest(&self) -> Option<(u64, u64)> {
        self.most
            .map(|most| (self.used, most))
            .into_iter()
            .chain(self.inodes)
            .max_by_key(|&of| thousandths(of))
    }

    pub(crate) fn bar(&self) -> Option<Bar> {
        self.tightest().map(|(used, most)| Bar::used(used, most))
    }

    pub(crate) fn text(&self) -> String {
        let limit = self.most.map(|most| format!(" of {}", size(most)));
        let inodes = self.inodes.map(|(used, most)| format!(", {} of {} inodes", count(used), count(most)));
        size(self.used) + &limit.unwrap_or_default() + &inodes.unwrap_or_default()
    }

    fn thousandths(&self) -> u64 {
        self.tightest().map_or(0, thousandths)
    }
}

fn thousandths((used, most): (u64, u64)) -> u64 {
    used.saturating_mul(1000) / most.max(1)
}

/// One row of the disk table, which describes one data directory of a node.
#[derive(Debug, Default)]
pub(crate) struct DiskRow {
    pub(crate) node: String,
    pub(crate) dir: String,
    pub(crate) device: String,
    pub(crate) space: Option<(Bar, String)>,
    pub(crate) shards: u64,
    pub(crate) failed: String,
    /// The p99 latencies in seconds, as `[read, write, sync]`. If the disk has several shard directories,
    /// each value is the highest among them.
    pub(crate) seconds: [Option<f64>; 3],
    /// The used fraction of the disk, from 0 to 1000.
    pub(crate) thousandths: u64,
}

impl DiskRow {
    fn times(&self) -> [String; 3] {
        self.seconds.map(|seconds| seconds.map(duration).unwrap_or_default())
    }

    fn shards(&self) -> String {
        size(self.shards)
    }
}

/// A table row that describes an upstream directory (which mirrors remote storage) or an export directory
/// (which uploads to it).
#[derive(Debug)]
pub(crate) struct UpstreamRow {
    path: String,
    is_export: bool,
    address: String,
    /// The row's cells: file count, total size, bytes stored in the cluster, bytes downloaded and hit rate.
    /// The last three are empty for an export directory.
    cells: [String; 5],
    state: String,
    error: String,
}

impl UpstreamRow {
    fn of(row: &StatusFields) -> Self {
        let (is_export, opens) = (row.display("kind") == "export", row.count("opens"));
        let [bytes, here, fetched] = ["bytes", "bytes_here", "bytes_fetched"].map(|key| size(row.count(key)));
        let rate = hit_rate(opens.saturating_sub(row.count("misses")), opens);
        let mut cells = [count(row.count("files")), bytes, here, fetched, rate];
        if is_export {
            cells[2..].fill(String::new());
        }
        let [path, address, state] = ["path", "address", "state"].map(|key| truncated(&row.display(key), 80));
        let error = Some(row.display("error")).filter(|error| error != "-").unwrap_or_default();
        Self { path, is_export, address, cells, state, error: truncated(&error, 200) }
    }
}

/// Formats a hit rate as a percentage. Returns an empty string if there were no accesses.
fn hit_rate(hits: u64, accesses: u64) -> String {
    hits.saturating_mul(100).checked_div(accesses).map(|percent| format!("{percent}%")).unwrap_or_default()
}

impl StoragePage {
    pub(crate) fn of(source: &MountAccess) -> io::Result<Self> {
        let cluster = ClusterStatus::of(source)?;
        let names = cluster.nodes.iter().filter(|node| node.is_reachable()).map(|node| node.name());
        let names: Vec<_> = names.collect();
        let mut disks: Vec<_> =
            names.iter().flat_map(|name| disks(name, &source.read_node_file(name, "disks"))).collect();
        disks.sort_by_key(|disk| (disk.failed.is_empty(), std::cmp::Reverse(disk.thousandths)));
        let metrics = MetricSamples::of(source);
        let mut quotas = quotas(&source.read("sys/usage")?);
        let [disks_more, quotas_more] =
            [disks.len().saturating_sub(DISKS_MAX), quotas.len().saturating_sub(QUOTAS_MAX)];
        disks.truncate(DISKS_MAX);
        quotas.truncate(QUOTAS_MAX);
        let mut upstreams = source.rows("sys/upstreams");
        upstreams.sort_by_cached_key(|row| {
            (row.display("state") != "failed", std::cmp::Reverse(row.count("bytes")))
        });
        let mut frame = PageFrame::new(source, &cluster, "/storage", "Storage");
        if names.len() < cluster.nodes.len() {
            frame.notes.push("The disks and memory of unreachable nodes are not shown.".to_owned());
        }
        let types = types_in_use(&source.rows("sys/memory"), &mut frame);
        let held = first_rows(&mut frame, "Snapshots", "sys/held", held(&source.rows("sys/held")));
        let copies = first_rows(
            &mut frame,
            "Nodes with cached copies",
            "sys/copies",
            copies(&source.rows("sys/copies")),
        );
        let caches =
            first_rows(&mut frame, "Cache directories", "sys/caches", caches(&source.rows("sys/caches")));
        let slowest = first_rows(&mut frame, "Slowest calls", "sys/slow", source.rows("sys/slow"));
        Ok(Self {
            frame,
            shares: shares(names.iter().map(|name| source.read_node_file(name, "memory"))),
            disks,
            disks_more,
            stripes: stripes(&cluster, &metrics),
            rebuild: rebuild(&metrics),
            types,
            held,
            copies,
            caches,
            upstreams: upstreams.iter().take(ROWS_MAX).map(UpstreamRow::of).collect(),
            upstreams_more: upstreams.len().saturating_sub(ROWS_MAX),
            calls: metrics.calls(),
            slow: slowest.iter().map(slow).collect(),
            quotas,
            quotas_more,
            remarks: remarks(&cluster),
        })
    }
}

/// Shortens a table to `ROWS_MAX` rows, and notes on the page how many are left out.
fn first_rows<T>(frame: &mut PageFrame, list: &str, file: &str, mut rows: Vec<T>) -> Vec<T> {
    frame.note_omitted(list, rows.len(), ROWS_MAX, file);
    rows.truncate(ROWS_MAX);
    rows
}

fn stripes(cluster: &ClusterStatus, metrics: &MetricSamples) -> Vec<(String, String, bool)> {
    let stripe = |what: &str, number: u64| (what.to_owned(), count(number), number > 0);
    let mut all = vec![
        stripe("unreadable", cluster.lost_stripes),
        stripe("missing shards, waiting for a rebuild", cluster.under_replicated_stripes),
    ];
    for (spare, number) in metrics.stripes_by_spare_shards() {
        let margin = match &*spare {
            "0" => "no redundancy left".to_owned(),
            "1" => "can lose 1 more shard".to_owned(),
            _ => format!("can lose {spare} more shards"),
        };
        all.push(stripe(&format!("missing shards but still readable: {margin}"), number));
    }
    all.push(stripe("unevenly spread, waiting to be rebalanced", cluster.under_spread_stripes));
    all
}

fn bytes(row: &StatusFields, key: &str) -> String {
    integer(row, key).map(size).unwrap_or_default()
}

/// Builds the memory table from the rows of `sys/memory`. Memory types that hold no data are left out. The
/// last row has the totals, in both the input and the result.
fn types_in_use(rows: &[StatusFields], frame: &mut PageFrame) -> Vec<(String, [String; 6])> {
    let Some((totals, types)) = rows.split_last() else { return Vec::new() };
    let is_used = |row: &&StatusFields| {
        ["used", "pinned", "dirty", "shared", "spilled", "stored"].iter().any(|key| row.count(key) > 0)
    };
    frame.note_omitted("Memory types", types.iter().filter(is_used).count(), ROWS_MAX - 1, "sys/memory");
    types.iter().filter(is_used).take(ROWS_MAX - 1).chain([totals]).map(memory_type_row).collect()
}

fn memory_type_row(row: &StatusFields) -> (String, [String; 6]) {
    (
        truncated(&row.display("type"), 40),
        ["free", "used", "pinned", "dirty", "shared", "spilled"].map(|key| bytes(row, key)),
    )
}

/// Builds the table of the space that snapshots retain. The input is the rows of `sys/held`. The table
/// reverses their order, so the totals come first, followed by the newest snapshots.
fn held(rows: &[StatusFields]) -> Vec<[String; 3]> {
    let row = |(nth, row): (usize, &StatusFields)| {
        let name = if nth == 0 {
            format!("total ({})", rows.len() - 1)
        } else {
            truncated(&row.display("name"), 60)
        };
        [name, bytes(row, "bytes"), bytes(row, "bytes_alone")]
    };
    rows.iter().rev().filter(|_| rows.len() > 1).enumerate().map(row).collect()
}

/// Returns `[node, file count, size]` for the nodes that cache the most bytes of sealed (immutable) files.
fn copies(rows: &[StatusFields]) -> Vec<[String; 3]> {
    let mut nodes: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    for row in rows {
        let sum = nodes.entry(row.display("node")).or_default();
        *sum = (sum.0 + row.count("bytes"), sum.1 + 1);
    }
    let mut nodes: Vec<_> = nodes.into_iter().collect();
    nodes.sort_by_key(|(_, sum)| std::cmp::Reverse(*sum));
    nodes.into_iter().map(|(node, (bytes, files))| [node, count(files), size(bytes)]).collect()
}

/// Builds the table of cache directories from the rows of `sys/caches`, largest first.
fn caches(rows: &[StatusFields]) -> Vec<(LimitedUsage, [String; 5])> {
    let cache = |row: &StatusFields| {
        let usage = LimitedUsage {
            name: truncated(&row.display("path"), 80),
            used: row.count("bytes"),
            most: integer(row, "bytes_max"),
            inodes: None,
        };
        let limit = integer(row, "inodes_max").map(|limit| format!(" of {}", count(limit)));
        let inodes = count(row.count("inodes")) + &limit.unwrap_or_default();
        let evicted = ["limit", "idle", "pool", "lost"].into_iter().filter_map(|reason| {
            let files = row.count(&format!("evicted_{reason}"));
            (files > 0).then(|| format!("{} ({reason})", count(files)))
        });
        let age = integer(row, "evicted_age_seconds").map(format_span).unwrap_or_default();
        // In a cache directory, opening an existing file counts as a hit, and creating a file counts as a
        // miss.
        let opens = row.count("opens");
        let rate = integer(row, "misses").map(|misses| hit_rate(opens, opens.saturating_add(misses)));
        (usage, [inodes, count(opens), rate.unwrap_or_default(), evicted.collect::<Vec<_>>().join(", "), age])
    };
    let mut caches: Vec<_> = rows.iter().map(cache).collect();
    caches.sort_by_key(|(usage, _)| std::cmp::Reverse(usage.used));
    caches
}

fn slow(call: &StatusFields) -> [String; 5] {
    let (uid, took) = (call.display("uid"), number(call, "seconds").map(duration).unwrap_or_default());
    let ago = format!("{} ago", format_span(since(call.count("time"))));
    [took, call.display("call"), truncated(&call.display("host"), 40), show_user(&uid), ago]
}

/// Returns the cluster-wide usage of each share, fullest first. A share is a named portion of the RAM that
/// stores file data. The input has one text per node, with lines of the form `share NAME bytes_used N
/// bytes_total N`.
fn shares(memories: impl Iterator<Item = std::sync::Arc<str>>) -> Vec<LimitedUsage> {
    let mut all: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    for text in memories {
        for line in text.lines() {
            let ["share", name, "bytes_used", used, "bytes_total", most] =
                line.split(' ').collect::<Vec<_>>()[..]
            else {
                continue;
            };
            let (Ok(used), Ok(most)) = (used.parse::<u64>(), most.parse::<u64>()) else { continue };
            let sum = all.entry(name.to_owned()).or_default();
            *sum = (sum.0 + used, sum.1 + most);
        }
    }
    let share = |(name, (used, most))| LimitedUsage { name, used, most: Some(most), inodes: None };
    let mut shares: Vec<_> = all.into_iter().map(share).filter(|share| share.used > 0).collect();
    shares.sort_by_key(|share| std::cmp::Reverse(share.thousandths()));
    shares
}

/// Parses a node's `disks` file, which has one paragraph per shard directory. Shard directories in the same
/// data directory are merged into one row.
fn disks(node: &str, text: &str) -> Vec<DiskRow> {
    let mut found: Vec<DiskRow> = Vec::new();
    for shard_dir in KeyValues::parse_paragraphs(text) {
        let word = |key| shard_dir.get(key).unwrap_or_default().to_owned();
        let (dir, shards) = (data_dir_of(&word("dir")), shard_dir.number("bytes_shards").unwrap_or_default());
        let failed = Some(word("failed")).filter(|why| why != "no").unwrap_or_default();
        let seconds = ["read", "write", "sync"]
            .map(|call| shard_dir.get(&format!("{call}_p99_seconds"))?.parse::<f64>().ok());
        if let Some(known) = found.iter_mut().find(|disk| disk.dir == dir) {
            known.shards += shards;
            for (known, more) in known.seconds.iter_mut().zip(seconds) {
                *known = known.iter().copied().chain(more).reduce(f64::max);
            }
            if known.failed.is_empty() {
                known.failed = failed;
            }
            continue;
        }
        let total = shard_dir.number("bytes_total");
        let usage = shard_dir
            .number("bytes_free")
            .zip(total)
            .map(|(free, total)| (total.saturating_sub(free), total));
        found.push(DiskRow {
            node: node.to_owned(),
            dir,
            device: word("device"),
            space: usage
                .map(|(used, total)| (Bar::used(used, total), format!("{} of {}", size(used), size(total)))),
            shards,
            failed,
            seconds,
            thousandths: usage.map_or(0, |(used, total)| used / (total / 1000).max(1)),
        });
    }
    found
}

/// Returns the node's data directory `DIR` for a path of the form `DIR/shards/N`. Other paths are returned
/// unchanged.
fn data_dir_of(shard_dir: &str) -> String {
    let above = shard_dir.rsplit_once("/shards/").filter(|(_, number)| number.parse::<u32>().is_ok());
    above.map_or(shard_dir, |(state, _)| state).to_owned()
}

/// Parses the usage of users and directory trees from `sys/usage`, fullest quota first. The lines have the
/// form `user N bytes N inodes N` or `tree PATH …`, and include `bytes_max N` and `inodes_max N` if there are limits.
fn quotas(text: &str) -> Vec<LimitedUsage> {
    let quota = |line: &str| {
        let (kind, rest) = line.split_once(' ').filter(|(kind, _)| ["user", "tree"].contains(kind))?;
        // Split at the last occurrence, because a path may itself contain the word `bytes`.
        let (name, numbers) = rest.rsplit_once(" bytes ")?;
        let words: Vec<_> = numbers.split(' ').collect();
        let value = |key: &str| words.windows(2).find(|pair| pair[0] == key)?[1].parse::<u64>().ok();
        let (most, inodes) = (value("bytes_max"), value("inodes").zip(value("inodes_max")));
        let decoded = serde_json::from_str::<String>(name).ok();
        let name = decoded.as_deref().unwrap_or(name);
        let name = if kind == "user" { &show_user(name) } else { name };
        Some(LimitedUsage { name: truncated(name, 80), used: words.first()?.parse().ok()?, most, inodes })
    };
    let mut quotas: Vec<_> = text.lines().filter_map(quota).collect();
    quotas.sort_by_key(|quota| std::cmp::Reverse((quota.thousandths(), quota.used)));
    quotas
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_are_read_with_any_path() {
        let text = "bytes_total 9\nuser 0 bytes 5 inodes 1\ntree /mem/a bytes b bytes 90 inodes 2 bytes_max 100 inodes_max 5\n";
        let quotas = quotas(text);
        let rows: Vec<_> = quotas.iter().map(|quota| (&*quota.name, quota.text())).collect();
        assert_eq!(
            rows,
            [("/mem/a bytes b", "90 B of 100 B, 2 of 5 inodes".to_owned()), ("root", "5 B".to_owned())]
        );
    }

    #[test]
    fn user_at_the_inode_limit_is_listed_first() {
        let quotas =
            quotas("tree /a bytes 90 inodes 2 bytes_max 100\nuser 0 bytes 5 inodes 7 inodes_max 7\n");
        assert_eq!((quotas[0].text(), quotas[0].tightest()), ("5 B, 7 of 7 inodes".to_owned(), Some((7, 7))));
    }

    #[test]
    fn shard_dirs_of_one_data_dir_merge_into_one_disk() {
        let shard_dir = |number, failed| {
            format!(
                "place {number}\ndir /a/shards/{number}\ndevice /dev/x\nbytes_total 10\nbytes_free 4\nbytes_shards 3\nfailed {failed}\n\n"
            )
        };
        let found = disks("n", &(shard_dir(0, "no") + &shard_dir(1, "an error")));
        let [disk] = &found[..] else { panic!("{found:?}") };
        assert_eq!((&*disk.dir, disk.shards, &*disk.failed), ("/a", 6, "an error"));
    }

    #[test]
    fn shares_of_all_nodes_are_added() {
        let text: std::sync::Arc<str> = "tier_bytes_total 5\nshare ai bytes_used 1 bytes_total 4\n".into();
        let found = shares([text.clone(), text].into_iter());
        assert_eq!((found.len(), found[0].text()), (1, "2 B of 8 B".to_owned()));
    }
}
