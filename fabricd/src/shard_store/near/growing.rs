//! The files of a copy that is being made: its bytes, which are filled in place, and one as long as what is there of them.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use kos_rpc::{NearFile, near};
use kos_types::{Error, Kind, Result};
use memmap2::{Advice, MmapMut};

use super::table::is_dense;
use crate::storage::mapped_file;

pub(super) fn failed(e: &io::Error) -> Error {
    Error::io("copy", e)
}

/// Such a copy.
pub(super) struct Growing {
    pub(super) file: NearFile,
    /// Most of it is data.
    pub(super) is_dense: bool,
    bytes: File,
    progress: File,
}

impl Growing {
    /// Make them, or go on where `there` is not 0.
    pub(super) fn open(dir: &Path, file: NearFile, there: u64) -> Result<Self> {
        let open = |path: &Path, len: u64| {
            let mut how = File::options();
            let file = how.read(true).write(true).create(true).truncate(there == 0).open(path)?;
            file.set_len(len).map(|()| file)
        };
        let bytes = open(&near::growing(dir, file.seal), file.size).map_err(|e| failed(&e))?;
        let progress = open(&near::progress(dir, file.seal), there).map_err(|e| failed(&e))?;
        Ok(Self { file, is_dense: is_dense(file.size, file.bytes), bytes, progress })
    }

    /// A range to be filled. Where most of the file is data there is memory for it, else [`populate`] sees to that.
    pub(super) fn map(&self, range: Range<u64>) -> Result<MmapMut> {
        let len = (range.end - range.start) as usize;
        let map = mapped_file::map(&self.bytes, range.start, len).map_err(|e| failed(&e))?;
        let pages = if self.is_dense { Advice::HugePage } else { Advice::NoHugePage };
        // A kernel without huge pages reads it slower.
        drop(map.advise(pages));
        if self.is_dense {
            populate(&map, 0..len)?;
        }
        Ok(map)
    }

    /// So many bytes are there: whoever reads it meanwhile may know. Answers how much memory it takes.
    pub(super) fn show(&self, there: u64) -> Result<u64> {
        self.progress.set_len(there).map_err(|e| failed(&e))?;
        self.bytes.metadata().map(|about| about.blocks() * 512).map_err(|e| failed(&e))
    }
}

/// Take the memory for a range that begins at a page: a store where there is none would be a signal, and this an error.
pub(super) fn populate(map: &MmapMut, range: Range<usize>) -> Result<()> {
    let taken = map.advise_range(Advice::PopulateWrite, range.start, range.end - range.start);
    taken.map_err(|e| Error::new(Kind::NoSpace, format!("cache: cannot allocate memory: {e}")))
}
