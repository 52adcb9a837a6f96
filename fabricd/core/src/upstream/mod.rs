//! Upstream directories, which show the objects of a bucket or a model hub, and export directories, which upload
//! their files. Both kinds are called *linked* directories.
//!
//! An upstream directory is a cache directory whose names only the leader changes. Three invariants keep wrong
//! bytes out of its files:
//!
//! - An inode stands for one version of one object. Another version gets another inode.
//! - A file has no holes. A range without an extent has not been fetched, and is never read as zeros.
//! - A piece is stored by one command, which fails unless all of the piece's bytes are present.
//!
//! `record` and `read` define and query the stored state. `link`, `import` and `data` implement the commands, and
//! `read_only` refuses all others. `queue` and `prefetch` decide which pieces the fetchers download next.

mod data;
mod import;
mod link;
mod prefetch;
mod queue;
mod read;
mod read_only;
mod record;

use kos_types::upstream::{LinkDirection, UpstreamOp};
use kos_types::{Error, Ino, Kind, Result};

pub(crate) use self::link::attribute_removed;
pub use self::link::{DETACHED_MAX, needs_closing};
pub use self::prefetch::{Piece, PieceSource};
pub use self::queue::FetchQueue;
pub use self::read::{PathEnd, fetched_bytes, is_current, object, resolve, root_of, subtree};
pub(crate) use self::read_only::check_read_only;
pub use self::record::LinkRecord;
use crate::MetadataRead;
use crate::txn::Txn;

/// Applies a command (`Op::Upstream`) to `root`, a directory that mirrors remote storage or uploads to it.
pub(crate) fn run<T: MetadataRead>(txn: &mut Txn<'_, T>, root: Ino, op: &UpstreamOp) -> Result<()> {
    match op {
        UpstreamOp::Link { direction, remote, owner } => link::set(txn, root, *direction, remote, owner),
        UpstreamOp::StartFetcher { path, extra } => link::start_fetcher(txn, root, path, *extra),
        UpstreamOp::Synced(summary) => {
            LinkRecord { synced: Some((txn.now, *summary)), ..LinkRecord::load(&txn.tables, root)? }
                .store(txn);
            Ok(())
        }
        _ if LinkRecord::load(&txn.tables, root)?.direction != LinkDirection::Upstream => {
            Err(Error::new(Kind::Invalid, "not an upstream directory"))
        }
        UpstreamOp::Close => link::close_once(txn, root),
        UpstreamOp::Import(objects) => import::import(txn, root, objects),
        UpstreamOp::Remove(paths) => import::remove(txn, root, paths),
        UpstreamOp::Release(files) => data::release(txn, root, files),
        UpstreamOp::Fill { from, pieces } => data::fill(txn, root, *from, pieces),
    }
}
