//! Encodes the steps of a transfer, along with the file data and attributes that each step needs.

use super::plan::PlanStep;
use super::stream::{Attributes, FrameWriter, Hash, Lack, StreamOp, StreamPosition};
use super::tree::SnapshotTree;
use super::{attributes, bytes};
use crate::cli::print_error;
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The number of skipped entries whose cause is printed. The receiver lists all of them.
const EXPLAINED_MAX: usize = 20;

pub(super) struct SnapshotSender<'a, W: Write> {
    old: &'a SnapshotTree,
    new: &'a SnapshotTree,
    /// For a mirror, the inodes of `old` that the copy lacks.
    absent: Option<HashSet<u64>>,
    /// The old index of each directory, by inode, until its access has been compared with the new tree's.
    uncompared_dirs: HashMap<u64, usize>,
    out: FrameWriter<W>,
    at: StreamPosition,
    skipped: usize,
    /// True if writing the stream failed, as opposed to reading a file.
    pub(super) write_failed: bool,
}

impl<'a, W: Write> SnapshotSender<'a, W> {
    pub(super) fn new(
        (old, new): (&'a SnapshotTree, &'a SnapshotTree),
        absent: Option<HashSet<u64>>,
        out: FrameWriter<W>,
        at: StreamPosition,
    ) -> Self {
        let dirs = old.entries.iter().enumerate().filter(|(_, entry)| entry.is_dir);
        let dirs =
            dirs.filter(|(_, entry)| absent.as_ref().is_none_or(|absent| !absent.contains(&entry.ino)));
        let uncompared_dirs = dirs.map(|(nth, entry)| (entry.ino, nth)).collect();
        Self { old, new, absent, uncompared_dirs, out, at, skipped: 0, write_failed: false }
    }

    /// Ends the stream, and returns the number of entries that were skipped.
    pub(super) fn end(mut self) -> io::Result<usize> {
        self.send_op(&StreamOp::End)?;
        self.out.end().map(|()| self.skipped)
    }

    fn send_op(&mut self, op: &StreamOp) -> io::Result<()> {
        self.send_op_with_data(op, &[])
    }

    fn send_op_with_data(&mut self, op: &StreamOp, data: &[u8]) -> io::Result<()> {
        self.out.frame(&(self.at.step, op), data).inspect_err(|_| self.write_failed = true)
    }

    pub(super) fn step(&mut self, step: PlanStep) -> io::Result<()> {
        let (old, new) = (self.old, self.new);
        if let Some(nth) = step.new_entry().filter(|_| !matches!(step, PlanStep::Attributes(_))) {
            self.close_directories(new.entries[nth].parent)?;
        }
        match step {
            PlanStep::Hold(nth) => {
                self.send_op(&StreamOp::Hold(old.relative_path(nth), old.entries[nth].ino))
            }
            PlanStep::Remove(nth) => self.send_op(&StreamOp::Remove(old.relative_path(nth))),
            PlanStep::Turn => self.send_op(&StreamOp::Barrier),
            PlanStep::Place(nth) => {
                self.send_op(&StreamOp::Place(new.relative_path(nth), new.entries[nth].ino))?;
                self.close_directories(nth)
            }
            PlanStep::Link(nth, first) => {
                self.send_op(&StreamOp::Link(new.relative_path(nth), new.relative_path(first)))
            }
            PlanStep::Make(nth) if new.entries[nth].is_dir => {
                self.send_op(&StreamOp::Directory(new.relative_path(nth)))
            }
            PlanStep::Make(nth) => self.send_inode(nth, None),
            PlanStep::Change(nth, was) => self.send_inode(nth, Some(was)),
            PlanStep::Attributes(nth) => self.send_attributes(nth, &new.resolve(nth)?),
            PlanStep::Tidy => self.send_op(&StreamOp::Cleanup),
        }?;
        self.at = StreamPosition { step: self.at.step + 1, byte: 0 };
        Ok(())
    }

    /// Closes the directory `nth` and its ancestors to all but their owners, where their access has changed. A directory
    /// gets its final attributes last, which is too late for secret contents.
    fn close_directories(&mut self, mut nth: usize) -> io::Result<()> {
        loop {
            let entry = &self.new.entries[nth];
            if let Some(was) = self.uncompared_dirs.remove(&entry.ino)
                && self.old.entries[was].stamp != entry.stamp
            {
                self.close(nth, was)?;
            }
            if nth == 0 {
                return Ok(());
            }
            nth = entry.parent;
        }
    }

    fn close(&mut self, nth: usize, was: usize) -> io::Result<()> {
        let path = self.new.resolve(nth)?;
        if attributes::have_same_access(&self.old.resolve(was)?, &path)? {
            return Ok(());
        }
        let (found, relative) = (path.symlink_metadata()?, self.new.relative_path(nth));
        // The entry keeps its storage policy. The final step reports unreadable attributes.
        let mut extended = attributes::read(&path, &found).map(|all| all.extended).unwrap_or_default();
        extended.retain(|(name, _)| name != kos_types::xattr::ACL);
        self.send_op(&StreamOp::Attributes(relative, Attributes { extended, ..attributes::closed(&found) }))
    }

    /// Tells a mirror's receiver that part of an entry cannot be read. Fails with `error` for other streams.
    fn skip(&mut self, nth: usize, lack: Lack, error: io::Error) -> io::Result<()> {
        if self.absent.is_none() || self.write_failed {
            return Err(error);
        }
        self.skipped += 1;
        if self.skipped <= EXPLAINED_MAX {
            let part = if lack == Lack::Attributes { "the attributes of " } else { "" };
            print_error(format_args!("skipped {part}{}: {error}", self.new.path(nth).display()));
        }
        self.send_op(&StreamOp::Skip(self.new.relative_path(nth), lack))
    }

    /// Sends a file's new or changed contents, and then its attributes. `nth` is the file's index in the new
    /// tree. `was` is its index in the old tree, or `None` if the file is new.
    fn send_inode(&mut self, nth: usize, was: Option<usize>) -> io::Result<()> {
        let (path, relative) = (self.new.resolve(nth)?, self.new.relative_path(nth));
        let found = path.symlink_metadata()?;
        if found.is_file() {
            let file = File::open(&*path)?;
            // The copy's older version may be the only good one, so read the whole file before replacing it.
            let replaces =
                |absent: &HashSet<u64>| was.is_some() || absent.contains(&self.new.entries[nth].ino);
            let checksum = match self.absent.as_ref().is_some_and(replaces).then(|| bytes::checksum(&file)) {
                Some(Err(error)) if bytes::is_lost(&error) => return self.skip(nth, Lack::Contents, error),
                checksum => checksum.transpose()?,
            };
            let old = was.map(|was| File::open(&*self.old.resolve(was)?)).transpose()?;
            if let Some(was) =
                was.filter(|&was| self.old.entries[was].stamp.1 != self.new.entries[nth].stamp.1)
            {
                self.close(nth, was)?;
            }
            self.send_op(&StreamOp::File { path: relative, size: found.len(), is_new: old.is_none() })?;
            match self.send_contents(&file, old.as_ref(), checksum) {
                Err(error) if checksum.is_none() && bytes::is_lost(&error) => {
                    return self.skip(nth, Lack::Contents, error);
                }
                sent => sent?,
            }
        } else if was.is_none() && found.is_symlink() {
            self.send_op(&StreamOp::Symlink(relative, fs::read_link(&*path)?.into_os_string().into_vec()))?;
        } else if was.is_none() {
            self.send_op(&StreamOp::Special(relative, found.mode(), found.rdev()))?;
        }
        self.send_attributes(nth, &path)
    }

    fn send_attributes(&mut self, nth: usize, path: &Path) -> io::Result<()> {
        let (found, relative) = (path.symlink_metadata()?, self.new.relative_path(nth));
        match attributes::read(path, &found) {
            // Linux cannot list more than 64 KiB of names. Without its ACL, the entry must admit only its owner.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::TOOBIG) => {
                self.skip(nth, Lack::Attributes, error)?;
                self.send_op(&StreamOp::Attributes(relative, attributes::closed(&found)))
            }
            all => self.send_op(&StreamOp::Attributes(relative, all?)),
        }
    }

    /// Sends the ranges of `new` that differ from `old`, in order of offset. `checksum` is that of `new`, if known.
    fn send_contents(&mut self, new: &File, old: Option<&File>, checksum: Option<Hash>) -> io::Result<()> {
        let (size, old_size) =
            (new.metadata()?.len(), old.map_or(Ok(0), |old| old.metadata().map(|old| old.len()))?);
        let mut at = self.at.byte;
        let mut differs = at > 0 || size != old_size;
        // Each read of lost data can be slow, so the old version is given up after the first failure.
        let mut readable_old = old;
        while at < size {
            let data = bytes::next_data_range(new, at, size)?.unwrap_or(size..size);
            if let Some(old) = old
                && bytes::next_data_range(old, at, data.start)?.is_some()
            {
                self.send_op(&StreamOp::Hole(at, data.start - at))?;
                differs = true;
            }
            at = data.end;
            for piece in bytes::pieces(data) {
                let contents = bytes::read(new, size, piece)?;
                let ranges = match readable_old.map(|old| bytes::read(old, old_size, piece)) {
                    Some(Ok(before)) => bytes::differences(&before, &contents),
                    Some(Err(error)) if !bytes::is_lost(&error) => return Err(error),
                    _ => {
                        readable_old = None;
                        std::iter::once(0..contents.len()).collect()
                    }
                };
                for range in ranges {
                    self.send_op_with_data(&StreamOp::Write(piece.0 + range.start as u64), &contents[range])?;
                    differs = true;
                }
            }
        }
        // If only the changed ranges were sent, also send a checksum of the whole file. The receiver keeps
        // the other ranges from its own copy, and the checksum reveals whether someone has modified that
        // copy.
        if old.is_some() && differs {
            self.send_op(&StreamOp::Checksum(checksum.map_or_else(|| bytes::checksum(new), Ok)?))
        } else {
            Ok(())
        }
    }
}
