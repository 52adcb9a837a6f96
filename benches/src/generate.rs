//! `kos-generate`: adds files with millions of stripes to a stopped cluster, for benches/cluster/size.py.
//!
//! It writes the real metadata and the nodes' real shard indexes. The shards themselves are holes in sparse segment files,
//! so reading the files fails.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use kos_core::placement::{Domain, Machine, Pool};
use kos_core::{MetadataRead, Overlay, Pair};
use kos_store::{Location, segment_path};
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::state_files::METADATA_DIR;
use kos_types::{
    Command, Cred, ExtentPut, FileKind, Ino, Kind, NodeId, Op, Origin, Placement, Policy, ROOT, Reply,
    StripeId, Time,
};
use rocksdb::{DB, DBCompressionType, Direction, IteratorMode, Options, WriteBatch, WriteOptions};

const USAGE: &str = "usage: kos-generate STRIPES REPLICA_DIR NODE_ID=DATA_DIR...";
const STRIPES_PER_FILE: u64 = 100;
const FILES_PER_DIR: u64 = 100;
/// The size that the index claims for each shard, and the number of shards in a segment file.
const SHARD_BYTES: u64 = 12 << 10;
const SEGMENT_SHARDS: u64 = 16 << 10;
/// The generated segment files are numbered from here, above those that a new node has.
const FIRST_SEGMENT: u64 = 1 << 10;

type Outcome<T> = Result<T, Box<dyn Error>>;

struct Database(DB);

impl Database {
    fn open(dir: &Path) -> Outcome<Self> {
        let (mut options, mut blocks) = (Options::default(), rocksdb::BlockBasedOptions::default());
        blocks.set_bloom_filter(10.0, false);
        options.set_block_based_table_factory(&blocks);
        options.set_compression_type(DBCompressionType::None);
        Ok(Self(DB::open(&options, dir.join(METADATA_DIR))?))
    }

    fn write(&self, batch: WriteBatch) -> Outcome<()> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        Ok(self.0.write_opt(batch, &options)?)
    }

    /// Leaves the database as one that has grown over months: on disk, and with no compactions to catch up on.
    fn finish(&self) -> Outcome<()> {
        self.0.flush()?;
        self.0.compact_range::<&[u8], &[u8]>(None, None);
        Ok(())
    }

    fn pairs(&self, start: &[u8], direction: Direction) -> impl Iterator<Item = kos_types::Result<Pair>> {
        let pairs = self.0.iterator(IteratorMode::From(start, direction));
        pairs.map(|pair| pair.map(|(key, value)| (key.into(), value.into())).map_err(read_error))
    }
}

fn read_error(e: rocksdb::Error) -> kos_types::Error {
    kos_types::Error::new(Kind::Io, e.into_string())
}

impl MetadataRead for Database {
    fn get(&self, key: &[u8]) -> kos_types::Result<Option<Vec<u8>>> {
        self.0.get(key).map_err(read_error)
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> kos_types::Result<Vec<Pair>> {
        let is_inside =
            |pair: &kos_types::Result<Pair>| !pair.as_ref().is_ok_and(|(key, _)| key.as_slice() >= to);
        self.pairs(from, Direction::Forward).take_while(is_inside).take(max).collect()
    }

    fn last(&self, from: &[u8], last: &[u8]) -> kos_types::Result<Option<Pair>> {
        Ok(self.pairs(last, Direction::Reverse).next().transpose()?.filter(|(key, _)| key.as_slice() >= from))
    }
}

/// One node's shard index, and the segment files of its first shard directory.
struct Node {
    index: Database,
    shard_dir: PathBuf,
    batch: WriteBatch,
    shards: u64,
    stripes: u64,
}

impl Node {
    /// Adds an entry in the format of `fabricd::local::shards`. The leader's comparison with the metadata checks it.
    fn add(&mut self, id: StripeId, index: u8) -> Outcome<()> {
        let (segment, slot) = (FIRST_SEGMENT + self.shards / SEGMENT_SHARDS, self.shards % SEGMENT_SHARDS);
        if slot == 0 {
            File::create_new(segment_path(&self.shard_dir, segment))?
                .set_len(SEGMENT_SHARDS * SHARD_BYTES)?;
            self.index.write(std::mem::take(&mut self.batch))?;
        }
        let location = Location { segment, offset: slot * SHARD_BYTES, len: SHARD_BYTES };
        self.batch.put(
            [b"s", &id.0.to_be_bytes()[..], &[index]].concat(),
            [&[0], &location.to_bytes()[..]].concat(),
        );
        self.shards += 1;
        Ok(())
    }
}

struct Generator {
    metadata: Database,
    nodes: BTreeMap<NodeId, Node>,
    pool: Pool,
    /// The current batch of stripe IDs, and the number of IDs that were taken from it.
    ids: (u64, u64),
}

impl Generator {
    fn apply(&self, op: Op, placements: Vec<(StripeId, Placement)>) -> Outcome<Reply> {
        let now = Time { secs: UNIX_EPOCH.elapsed()?.as_secs().cast_signed(), nanos: 0 };
        let command = Command { now, origin: Origin::default(), op, placements };
        let (applied, mut batch) =
            (kos_core::apply(&Overlay::new(&self.metadata), &command)?, WriteBatch::default());
        for (key, value) in applied.changes {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        self.metadata.write(batch).map(|()| applied.reply)
    }

    fn create(&self, parent: Ino, name: &str, kind: FileKind) -> Outcome<Ino> {
        let (name, cred) = (name.into(), Cred { uid: 0, gid: 0 });
        let op = Op::Create { parent, name, kind, mode: 0o755, umask: 0, cred, rdev: 0, target: Vec::new() };
        Ok(self.apply(op, Vec::new())?.into_attr()?.ino)
    }

    fn next_id(&mut self) -> Outcome<StripeId> {
        if StripeId::in_batch(self.ids.0, self.ids.1).is_none() {
            self.ids = (self.apply(Op::OpenBatch, Vec::new())?.into_batch()?, 0);
        }
        self.ids.1 += 1;
        Ok(StripeId::in_batch(self.ids.0, self.ids.1 - 1).ok_or("the stripe IDs are used up")?)
    }

    fn fill(&mut self, ino: Ino) -> Outcome<()> {
        let (policy, len) = (Policy::default(), STRIPE_BYTES_MAX as u64);
        let (mut stripes, mut extents, mut placements) = (Vec::new(), Vec::new(), Vec::new());
        for number in 0..STRIPES_PER_FILE {
            let (id, mut placement) = (self.next_id()?, Placement::FIRST);
            let holders = self.pool.place(policy.geometry, 1, id.0).ok_or("no machine has space")?;
            for (index, holder) in (0..).zip(&holders) {
                let node = self.nodes.get_mut(&holder.machine).ok_or("the placement chose no member")?;
                node.add(id, index)?;
                node.stripes += u64::from(!holders[..usize::from(index)].contains(holder));
                placement.set(index, holder.machine);
            }
            stripes.push((id, policy, len));
            extents.push(ExtentPut { off: number * len, len, stripe: id, at: 0 });
            placements.push((id, placement));
        }
        let (holes, inline, size_min) = (Vec::new(), Vec::new(), STRIPES_PER_FILE * len);
        let op = Op::Commit {
            ino,
            stripes,
            holes,
            extents,
            inline,
            size_min,
            mtime: None,
            may_exceed_quota: false,
        };
        self.apply(op, placements).map(drop)
    }
}

/// Prints each node's ID and the number of stripes of which it holds a shard.
fn main() -> Outcome<()> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let [stripes, replica, members @ ..] = args.as_slice() else { return Err(USAGE.into()) };
    let mut nodes = BTreeMap::new();
    for member in members {
        let (id, dir) = member.split_once('=').ok_or(USAGE)?;
        let (index, shard_dir) = (Database::open(dir.as_ref())?, Path::new(dir).join("shards/0"));
        nodes.insert(
            NodeId(id.parse()?),
            Node { index, shard_dir, batch: WriteBatch::default(), shards: 0, stripes: 0 },
        );
    }
    let equal = |&id| Machine { domain: Domain { rack: id, machine: id }, free: 1 << 10, total: 1 << 10 };
    let (metadata, pool) = (Database::open(replica.as_ref())?, nodes.keys().map(equal).collect());
    let mut generator = Generator { metadata, nodes, pool, ids: (0, u64::MAX) };

    let top = generator.create(ROOT, "generated", FileKind::Dir)?;
    let mut dir = top;
    for number in 0..stripes.parse::<u64>()?.div_ceil(STRIPES_PER_FILE) {
        if number % FILES_PER_DIR == 0 {
            dir = generator.create(top, &number.to_string(), FileKind::Dir)?;
        }
        let file = generator.create(dir, &number.to_string(), FileKind::File)?;
        generator.fill(file)?;
    }
    for (id, node) in generator.nodes {
        node.index.write(node.batch).and_then(|()| node.index.finish())?;
        println!("{} {}", id.0, node.stripes);
    }
    generator.metadata.finish()
}
