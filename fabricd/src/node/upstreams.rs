//! Serves *fetchers*, the jobs that transfer the files of upstream and export directories. Also serves the
//! reads that wait for a download.
//!
//! Creating and removing directory entries needs leases, so `sessions::upstreams` handles that.

use std::time::Duration;

use kos_core::upstream::{self, LinkRecord, PathEnd, Piece, PieceSource};
use kos_core::{quota, read};
use kos_types::NodeId;
use kos_types::upstream::{
    FetchFailure, FilledPiece, LinkStatus, PIECE_BYTES, PrefetchProgress, RangeState, SyncSummary,
    UpstreamOp, UpstreamResponse,
};
use kos_types::{Error, Ino, Kind, Op, Result, xattr};

use super::MetadataServer;
use crate::committer::now;
use crate::storage::availability::Availability;
use crate::storage::upstreams::{EXPORT_DELAY, LINK_ERROR_BYTES_MAX, SECOND, SYNC_RETRY_DELAY, uptime};

/// The maximum number of inodes to read when counting a directory's downloaded bytes for `user.kos.here`.
const MEASURED_MAX: usize = 100_000;

impl MetadataServer {
    /// Returns the record of the upstream or export directory in which the temporary file `handle` was
    /// created.
    pub(crate) fn link_of_handle(&self, handle: Ino) -> Result<LinkRecord> {
        let db = &*self.state.db;
        let uid = read::inode(db, handle)?.attr.uid;
        let root = read::tmpfile_dir(db, handle)?
            .ok_or_else(|| Error::new(Kind::Invalid, "not a temporary file"))?;
        let link = LinkRecord::load(db, root)?;
        if handle <= link.since {
            return Err(Error::new(Kind::Stale, "the directory's attribute was set again"));
        }
        if ![0, link.owner.uid].contains(&uid) {
            return Err(Error::new(Kind::NotPermitted, "only the directory's owner may act as its fetcher"));
        }
        Ok(link)
    }

    pub(crate) fn link_status(&self, ino: Ino) -> Result<LinkStatus> {
        let db = &*self.state.db;
        let link = match read::tmpfile_dir(db, ino)? {
            Some(_) => self.link_of_handle(ino)?,
            None => LinkRecord::load(db, upstream::root_of(db, ino)?).map_err(|e| match e.kind() {
                Kind::Stale => Error::new(Kind::NoAttr, e.step()),
                _ => e,
            })?,
        };
        self.state.upstreams.status(db, &link)
    }

    /// Returns how much of an upstream file or directory has been downloaded, as `BYTES/SIZE`. This is the
    /// value of the attribute `user.kos.here`.
    pub(crate) fn fetched_bytes(&self, ino: Ino) -> Result<Vec<u8>> {
        let too_many = || Error::new(Kind::TooLarge, "the directory has too many files to count");
        let (bytes, size) =
            upstream::fetched_bytes(&*self.state.db, ino, MEASURED_MAX)?.ok_or_else(too_many)?;
        Ok(format!("{bytes}/{size}").into_bytes())
    }

    /// Refuses to remove `user.kos.upstream` while some of the directory's downloaded data is unreachable or lost.
    /// Without the attribute, that data could not be downloaded again.
    pub(crate) fn check_detachable(&self, op: &Op) -> Result<()> {
        let (db, stripes) = (&*self.state.db, &self.state.stripes);
        let root = match op {
            Op::RemoveXattr { ino, name } if name == xattr::UPSTREAM && ino.view() == 0 => *ino,
            _ => return Ok(()),
        };
        if read::own_xattr(db, root, xattr::UPSTREAM)?.is_none() {
            return Ok(());
        }
        let outages = stripes.outages(now());
        // A directory with too many entries is refused when the operation is applied.
        for attr in upstream::subtree(db, root, upstream::DETACHED_MAX)?.into_iter().flatten() {
            if stripes.file_availability(attr.ino, &outages, |_, _| ())? != Availability::Readable {
                return Err(Error::new(
                    Kind::InUse,
                    "some fetched data is unavailable; run `kos fetch` first",
                ));
            }
        }
        Ok(())
    }

    pub(crate) fn prefetch_upstream(&self, ino: Ino, ticket: u64) -> Result<PrefetchProgress> {
        self.state.upstreams.prefetch_with(&self.state.db, (ino, ticket), true)
    }

    pub(crate) fn await_fetches(&self, seen: u64, wait: Duration) -> u64 {
        self.state.upstreams.changes.wait(seen, wait)
    }

    pub(crate) fn resolve_object<'a>(&self, root: Ino, path: &'a str) -> Result<PathEnd<'a>> {
        upstream::resolve(&*self.state.db, root, path)
    }

    /// Returns how many bytes an upstream or export directory can hold, given the quotas and the size of the
    /// pool.
    fn link_capacity(&self, link: &LinkRecord) -> Result<u64> {
        let db = &*self.state.db;
        let of_tree = quota::tightest(db, link.root, |_| 0)?.map_or(u64::MAX, |[(_, max), _]| max);
        let of_user = quota::enforced(db, quota::Account::User(link.owner.uid))?.bytes_max;
        Ok(self.state.stripes.space()?.0.min(of_tree).min(of_user))
    }

    /// Returns whether a byte range of a file can be read now. If data in the range has not been downloaded
    /// yet, queues its download.
    pub(crate) fn want_range(
        &self,
        ino: Ino,
        off: u64,
        len: u64,
        reader: Option<NodeId>,
    ) -> Result<RangeState> {
        let (db, upstreams) = (&*self.state.db, &self.state.upstreams);
        let inode = read::inode(db, ino)?;
        if !inode.attr.is_upstream() {
            return Ok(RangeState::Present);
        }
        let (files, size) = (self.state.upstream_files(inode.tree), inode.attr.size);
        let mut result = RangeState::Present;
        // Limit the range to `PIECE_BYTES`, the size of one download. Reads from the kernel are always
        // shorter.
        let end = off.saturating_add(len.min(PIECE_BYTES)).min(size);
        for off in (off - off % PIECE_BYTES..end).step_by(PIECE_BYTES as usize) {
            let piece = Piece { ino, off };
            if files.is_present(piece)? {
                continue;
            }
            if inode.attr.nlink == 0 {
                return Ok(RangeState::Failed(FetchFailure::Changed));
            }
            let link = LinkRecord::load(db, inode.tree)?;
            let capacity = self.link_capacity(&link)?;
            // Check again that the data is missing, this time under the download queue's lock. Data that has
            // just arrived would otherwise be downloaded twice.
            let wanted = upstreams.with(&link, |state| {
                files.is_present(piece).map(|is_present| {
                    (!is_present).then(|| state.queue.want(piece, (size, capacity), uptime()))
                })
            })?;
            let Some((state, is_new)) = wanted else { continue };
            if is_new {
                upstreams.with(&link, |state| state.reader = reader);
                upstreams.changes.increase();
            }
            result = state;
            if state != RangeState::Fetching {
                break;
            }
        }
        Ok(result)
    }

    pub(crate) fn poll_fetcher(
        &self,
        handle: Ino,
        seq: u64,
        room: usize,
        machine: Option<NodeId>,
    ) -> Result<UpstreamResponse> {
        let (link, changes) = (self.link_of_handle(handle)?, self.await_fetches(0, Duration::ZERO));
        let (files, capacity) = (self.state.upstream_files(link.root), self.link_capacity(&link)?);
        let tasks = self.state.upstreams.with(&link, |state| {
            state.polls.extend(machine.map(|node| (node, uptime())));
            let yields = machine != state.reader
                && state.has_fetcher_at_reader()
                && state.queue.prefetch_backlog() == 0;
            state.queue.poll(&files, (handle, seq, if yields { 0 } else { room }), capacity, uptime())
        })?;
        Ok(UpstreamResponse::Tasks { tasks, changes })
    }

    /// Moves downloaded ranges (`pieces`) from the temporary file `from` into the files that they belong to.
    /// Then wakes the reads that wait for them.
    pub(crate) fn fill_pieces(&self, link: &LinkRecord, from: Ino, pieces: &[FilledPiece]) -> Result<()> {
        let node = &self.state;
        node.propose(Op::Upstream {
            root: link.root,
            op: UpstreamOp::Fill { from, pieces: pieces.to_vec() },
        })?;
        node.upstreams.with(link, |state| {
            for &FilledPiece { ino, off, len, .. } in pieces {
                state.queue.end(Piece { ino, off }, None, uptime());
                state.bytes_fetched = state.bytes_fetched.saturating_add(len);
            }
            if !state.has_sync_failed {
                state.error.clear();
            }
        });
        let followed_up = pieces.iter().try_for_each(|piece| self.after_fill(link, piece.ino));
        node.upstreams.changes.increase();
        followed_up
    }

    /// Marks a file as recently used after some of its data was downloaded. If the file is now complete, also
    /// requests its caching and, where needed, the verification of its checksum.
    fn after_fill(&self, link: &LinkRecord, ino: Ino) -> Result<()> {
        let node = &self.state;
        node.cache_dirs.record_use(ino, now(), 0);
        let file = kos_core::cache_dir::entry(&*node.db, ino)?;
        let Some(file) = file.filter(|file| !file.attr.has_unfetched_data()) else { return Ok(()) };
        self.on_sealed(ino);
        // Queue a checksum verification only if the file needed several downloads. A smaller file was already
        // verified before it was stored.
        if file.attr.size > PIECE_BYTES
            && let Some(object) =
                upstream::object(&*node.db, link.root, ino)?.filter(|object| !object.commit.is_empty())
            && !node.upstreams.with(link, |state| state.queue.verify(ino))
        {
            node.report_link_error(
                link,
                &format!("{}: not verified, because too many files are waiting", object.path),
            );
        }
        Ok(())
    }

    pub(crate) fn fail_piece(&self, link: &LinkRecord, piece: Piece, failure: FetchFailure, message: &str) {
        let message = &message[..message.floor_char_boundary(LINK_ERROR_BYTES_MAX)];
        self.state.report_link_error(link, message);
        self.state.upstreams.with(link, |state| state.queue.end(piece, Some((failure, message)), uptime()));
        self.state.upstreams.changes.increase();
    }

    pub(crate) fn report_link_error(&self, link: &LinkRecord, message: &str) {
        self.state.report_link_error(link, message);
    }

    /// Frees the fetched data of the files with the given paths.
    pub(crate) fn release_objects(&self, link: &LinkRecord, paths: &[String]) -> Result<()> {
        let mut bytes_before = u64::MAX;
        loop {
            let (mut files, mut bytes) = (Vec::new(), 0);
            for path in paths {
                if let PathEnd { found: Some(file), is_last: true, .. } =
                    self.resolve_object(link.root, path)?
                {
                    files.push(file.attr.ino);
                    bytes += file.attr.bytes;
                }
            }
            // Each iteration frees a limited amount, so repeat until no data is left. Also stop if there was
            // no progress, because readers may download the data again as fast as it is freed.
            if bytes == 0 || bytes >= bytes_before {
                return Ok(());
            }
            bytes_before = bytes;
            self.state
                .upstreams
                .with(link, |state| files.iter().for_each(|&ino| state.queue.forget_file(ino)));
            self.state.propose(Op::Upstream { root: link.root, op: UpstreamOp::Release(files) })?;
        }
    }

    /// Makes the first fetcher of the directory `root` start on the machine that has linked it.
    pub(crate) fn expect_reader(&self, root: Ino, reader: Option<NodeId>) -> Result<()> {
        LinkRecord::load(&*self.state.db, root)
            .map(|link| self.state.upstreams.with(&link, |state| state.reader = reader))
    }

    pub(crate) fn note_rate_limit(&self, link: &LinkRecord, left: Duration) {
        let until = uptime() + left.min(kos_types::upstream::RATE_LIMIT_WINDOW_MAX).as_secs() * SECOND;
        self.state.upstreams.with(link, |state| state.queue.rate_limited_until = until);
    }

    /// Describes the exports that were working, and whose last pass has failed.
    pub(crate) fn export_problem(&self) -> Option<String> {
        let failed = self.state.upstreams.failed_exports();
        let first = kos_types::quoted(&self.public_name(*failed.first()?));
        let others = if failed.len() > 1 { format!(" and {} more", failed.len() - 1) } else { String::new() };
        Some(format!("uploads from {first}{others} are failing (`kos upstream` shows why)"))
    }

    pub(crate) fn request_link_sync(&self, link: &LinkRecord) {
        self.state.upstreams.with(link, |state| state.queue.request_sync(0));
        self.state.upstreams.changes.increase();
    }

    /// Records the result of a directory's sync, and schedules the next one. A sync lists the remote objects
    /// of an upstream directory, or uploads the changed files of an export directory.
    pub(crate) fn end_link_sync(
        &self,
        link: &LinkRecord,
        outcome: &std::result::Result<SyncSummary, String>,
    ) -> Result<()> {
        let delay = match outcome {
            Ok(summary) => {
                self.state.propose(Op::Upstream { root: link.root, op: UpstreamOp::Synced(*summary) })?;
                if summary.pending > 0 {
                    Some(EXPORT_DELAY / 2)
                } else {
                    link.refresh_secs.map(|secs| secs * SECOND)
                }
            }
            Err(message) => {
                self.state.report_link_error(link, message);
                Some(SYNC_RETRY_DELAY)
            }
        };
        self.state.upstreams.with(link, |state| {
            state.queue.end_sync();
            delay.into_iter().for_each(|delay| state.queue.request_sync(uptime() + delay));
            state.has_sync_failed = outcome.is_err();
            if outcome.is_ok() {
                state.error.clear();
            }
        });
        self.state.upstreams.changes.increase();
        Ok(())
    }
}
