//! Extracts a SquashFS 4 filesystem, as created by Apptainer and enroot. Mounting it instead would
//! require root and a loop device, and would expose the Linux kernel to untrusted data.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use flate2::bufread::ZlibDecoder;
use tar::EntryType;

use super::compression::ZstdReader;
use super::layer::{ImageEntry, LayerWriter, UnpackBudget};

const GZIP: u64 = 1;
const LZO: u64 = 3;
const LZ4: u64 = 5;
const ZSTD: u64 = 6;
const MAGIC: &[u8] = b"hsqs";
/// The uncompressed size of a SquashFS metadata block.
const TABLE_BLOCK_BYTES: u64 = 8192;
const BLOCK_BYTES_MAX: u64 = 1 << 20;
/// The flag in a metadata block's size field that marks the block as uncompressed. `DATA_UNCOMPRESSED` is the flag for
/// data blocks.
const TABLE_UNCOMPRESSED: u64 = 1 << 15;
const DATA_UNCOMPRESSED: u64 = 1 << 24;
/// The size of an entry in the fragment table. A fragment is a block that holds the tails of several files.
const FRAGMENT_BYTES: u64 = 16;
const NO_FRAGMENT: u64 = u32::MAX as u64;
const PATH_BYTES_MAX: u64 = 4095;

/// Decodes a little-endian integer of up to eight bytes.
pub(super) fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, &byte| number << 8 | u64::from(byte))
}

fn damaged(what: &str) -> io::Error {
    io::Error::other(format!("its SquashFS is damaged: {what}"))
}

/// Reads consecutive little-endian integers with the given sizes in bytes.
fn numbers<const N: usize>(from: &mut impl Read, sizes: [usize; N]) -> io::Result<[u64; N]> {
    let mut all = [0; N];
    for (one, size) in all.iter_mut().zip(sizes) {
        let mut bytes = [0; 8];
        from.read_exact(&mut bytes[..size])?;
        *one = number(&bytes);
    }
    Ok(all)
}

fn name(from: &mut impl Read, len: u64) -> io::Result<Vec<u8>> {
    if len > PATH_BYTES_MAX {
        return Err(damaged("a name is too long"));
    }
    let mut name = vec![0; len as usize];
    from.read_exact(&mut name).map(|()| name)
}

struct SquashFs<'a> {
    file: &'a File,
    begin: u64,
    block_bytes: u64,
    /// The ID of the compression algorithm.
    compressor: u64,
    /// The offset of the inode table. The next two fields locate the directory table and the fragment table.
    inodes: u64,
    dirs: u64,
    fragments: u64,
}

/// A sequential reader for a SquashFS metadata table.
struct MetadataReader<'a> {
    of: &'a SquashFs<'a>,
    block: Cursor<Vec<u8>>,
    next: u64,
}

/// A sequential reader for the contents of one file.
struct SquashFileReader<'a> {
    /// The inode table, positioned at the file's list of block sizes.
    sizes: MetadataReader<'a>,
    block: Cursor<Vec<u8>>,
    next: u64,
    left: u64,
    /// The index of the fragment that holds the file's tail, and the tail's offset within it.
    fragment: (u64, u64),
}

pub(super) fn is_squashfs(file: &File) -> io::Result<bool> {
    // A tar file starts with a name, which could also begin with these letters.
    let mut head = [0; 32];
    Ok(file.read_at(&mut head, 0)? == head.len() && head.starts_with(MAGIC) && number(&head[28..]) == 4)
}

/// Extracts the SquashFS at offset `begin` of `file` into the directory `root`.
pub(super) fn extract(file: &File, begin: u64, root: &Path, budget: &mut UnpackBudget) -> io::Result<()> {
    let mut head = [0; 96];
    file.read_exact_at(&mut head, begin)?;
    let block_bytes = number(&head[12..16]);
    if !head.starts_with(MAGIC) || number(&head[28..30]) != 4 || !(1..=BLOCK_BYTES_MAX).contains(&block_bytes)
    {
        return Err(damaged("the superblock is invalid"));
    }
    let compressor = number(&head[20..22]);
    if ![GZIP, LZO, LZ4, ZSTD].contains(&compressor) {
        let instead =
            "build it without --mksquashfs-args, or convert it with apptainer build --sandbox DIR FILE";
        return Err(io::Error::other(format!(
            "the image is not compressed with gzip, LZO, LZ4 or zstd: {instead}"
        )));
    }
    let [top, inodes, dirs, fragments] = [32, 64, 72, 80].map(|at| number(&head[at..at + 8]));
    let squash = SquashFs { file, begin, block_bytes, compressor, inodes, dirs, fragments };
    let mut walk = SquashExtractor {
        layer: LayerWriter::new(root)?,
        budget,
        dirs: HashSet::new(),
        linked: HashMap::new(),
    };
    let mut todo = vec![(PathBuf::new(), top)];
    while let Some((path, inode)) = todo.pop() {
        let inner = walk.extract_inode(&squash, &path, inode);
        let inner = inner.map_err(|e| io::Error::new(e.kind(), format!("/{}: {e}", path.display())))?;
        todo.extend(inner.into_iter().rev());
    }
    Ok(())
}

struct SquashExtractor<'a> {
    layer: LayerWriter,
    budget: &'a mut UnpackBudget,
    /// The directory inodes visited so far. A repeat means that the image is corrupted, and could cause a
    /// loop.
    dirs: HashSet<u64>,
    /// Maps each hard-linked inode to the path at which it was first extracted. The inode's other names are
    /// created as links to that path.
    linked: HashMap<u64, PathBuf>,
}

impl SquashExtractor<'_> {
    /// Extracts one inode to `path`. For a directory, returns the paths and inode references of its entries.
    fn extract_inode(
        &mut self,
        squash: &SquashFs<'_>,
        path: &Path,
        inode: u64,
    ) -> io::Result<Vec<(PathBuf, u64)>> {
        let mut table = squash.table(squash.inodes.saturating_add(inode >> 16), inode & 0xffff)?;
        let [kind, mode, _, mtime, _] = numbers(&mut table, [2, 2, 4, 4, 4])?;
        // The cast is lossless, because `mode` was read from two bytes.
        let new = |kind, link| ImageEntry { kind, mode: mode as u32, mtime, link };
        if let Some(first) = self.linked.get(&inode) {
            let link = new(EntryType::Link, Some(first.as_os_str().as_bytes().to_vec()));
            return self.layer.create(path, link, io::empty()).map(|()| Vec::new());
        }
        // Each inode type has a basic and an extended form: 1 and 8 are directories, 2 and 9 files, and 3 and
        // 10 symbolic links.
        match kind {
            1 | 8 => {
                let [block, len, at] = if kind == 1 {
                    numbers(&mut table, [4, 4, 2, 2]).map(|[block, _, len, at]| [block, len, at])?
                } else {
                    numbers(&mut table, [4, 4, 4, 6, 2]).map(|[_, len, block, _, at]| [block, len, at])?
                };
                if !self.dirs.insert(inode) {
                    return Err(damaged("a directory appears twice"));
                }
                self.layer.create(path, new(EntryType::Directory, None), io::empty())?;
                // The stored directory size includes three extra bytes for `.` and `..`.
                if len > 3 {
                    return self
                        .list(path, squash.table(squash.dirs.saturating_add(block), at)?.take(len - 3));
                }
            }
            2 | 9 => {
                let [next, left, links, index, at] = if kind == 2 {
                    numbers(&mut table, [4; 4]).map(|[next, index, at, len]| [next, len, 1, index, at])?
                } else {
                    let long = numbers(&mut table, [8, 8, 8, 4, 4, 4, 4]);
                    long.map(|[next, len, _, links, index, at, _]| [next, len, links, index, at])?
                };
                self.budget.charge_bytes(left)?;
                let data = SquashFileReader {
                    sizes: table,
                    block: Cursor::default(),
                    next,
                    left,
                    fragment: (index, at),
                };
                self.layer.create(path, new(EntryType::Regular, None), data)?;
                self.linked.extend((links > 1).then(|| (inode, path.to_owned())));
            }
            3 | 10 => {
                let [_, len] = numbers(&mut table, [4, 4])?;
                self.layer.create(
                    path,
                    new(EntryType::Symlink, Some(name(&mut table, len)?)),
                    io::empty(),
                )?;
            }
            // Skip devices and FIFOs. Jobs use only the host's devices.
            _ => {}
        }
        Ok(Vec::new())
    }

    fn list(
        &mut self,
        dir: &Path,
        mut listing: io::Take<MetadataReader<'_>>,
    ) -> io::Result<Vec<(PathBuf, u64)>> {
        let mut entries = Vec::new();
        while listing.limit() > 0 {
            let [more, block, _] = numbers(&mut listing, [4; 3])?;
            for _ in 0..=more {
                let [at, _, len] = numbers(&mut listing, [2, 4, 2])?;
                let name = name(&mut listing, len + 1)?;
                if name.contains(&b'/') || matches!(&name[..], b"." | b"..") {
                    return Err(damaged("a name points outside its directory"));
                }
                self.budget.charge_entry(0)?;
                entries.push((dir.join(OsStr::from_bytes(&name)), block << 16 | at));
            }
        }
        Ok(entries)
    }
}

impl SquashFs<'_> {
    fn bytes(&self, at: u64, len: u64) -> io::Result<Vec<u8>> {
        // The allocation is bounded, because callers request at most one block.
        let mut bytes = vec![0; len as usize];
        self.file.read_exact_at(&mut bytes, self.begin.saturating_add(at)).map(|()| bytes)
    }

    /// Reads and decompresses the block at offset `at`. Returns the data and the offset of the next block.
    ///
    /// `size` is the block's raw size field. `plain` is the mask of the "uncompressed" flag within that
    /// field. Fails if the data is empty or longer than `max` bytes.
    fn block(&self, at: u64, (size, plain): (u64, u64), max: u64) -> io::Result<(Vec<u8>, u64)> {
        let len = size & !plain;
        if len > max {
            return Err(damaged("a block is too large"));
        }
        let mut block = self.bytes(at, len)?;
        if size & plain == 0 {
            let packed = std::mem::take(&mut block);
            match self.compressor {
                LZO | LZ4 => {
                    block.resize(max as usize, 0);
                    let len = match self.compressor {
                        LZO => lzokay::decompress::decompress(&packed, &mut block).ok(),
                        _ => lz4_flex::block::decompress_into(&packed, &mut block).ok(),
                    };
                    block.truncate(len.ok_or_else(|| damaged("a block cannot be decompressed"))?);
                    block.len()
                }
                ZSTD => ZstdReader::new(&packed[..]).take(max + 1).read_to_end(&mut block)?,
                _ => ZlibDecoder::new(&packed[..]).take(max + 1).read_to_end(&mut block)?,
            };
        }
        if block.is_empty() || block.len() as u64 > max {
            return Err(damaged("a block is empty or too large"));
        }
        Ok((block, at.saturating_add(len)))
    }

    fn table(&self, block: u64, at: u64) -> io::Result<MetadataReader<'_>> {
        let mut table = MetadataReader { of: self, block: Cursor::default(), next: block };
        io::copy(&mut table.by_ref().take(at), &mut io::sink())?;
        Ok(table)
    }

    fn fragment(&self, index: u64) -> io::Result<Vec<u8>> {
        let at = index * FRAGMENT_BYTES;
        let block = number(&self.bytes(self.fragments.saturating_add(at / TABLE_BLOCK_BYTES * 8), 8)?);
        let [begin, size] = numbers(&mut self.table(block, at % TABLE_BLOCK_BYTES)?, [8, 4])?;
        Ok(self.block(begin, (size, DATA_UNCOMPRESSED), self.block_bytes)?.0)
    }
}

fn is_exhausted(block: &Cursor<Vec<u8>>) -> bool {
    block.position() >= block.get_ref().len() as u64
}

impl Read for MetadataReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if is_exhausted(&self.block) {
            let size = number(&self.of.bytes(self.next, 2)?);
            let (block, next) =
                self.of.block(self.next.saturating_add(2), (size, TABLE_UNCOMPRESSED), TABLE_BLOCK_BYTES)?;
            (self.block, self.next) = (Cursor::new(block), next);
        }
        self.block.read(into)
    }
}

impl SquashFileReader<'_> {
    /// Reads the next block of the file's data. The last block may come from a fragment, which holds the
    /// tails of several files. If the block is a hole, returns `len` zero bytes.
    fn next_block(&mut self, len: usize) -> io::Result<Vec<u8>> {
        let (squash, (index, at)) = (self.sizes.of, self.fragment);
        if self.left < squash.block_bytes && index != NO_FRAGMENT {
            return Ok(squash.fragment(index)?.get(at as usize..).unwrap_or_default().to_vec());
        }
        let [size] = numbers(&mut self.sizes, [4])?;
        if size == 0 {
            return Ok(vec![0; len]);
        }
        let (block, next) = squash.block(self.next, (size, DATA_UNCOMPRESSED), squash.block_bytes)?;
        self.next = next;
        Ok(block)
    }
}

impl Read for SquashFileReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if is_exhausted(&self.block) && self.left > 0 {
            // The cast is lossless, because the value is at most the block size.
            let len = self.left.min(self.sizes.of.block_bytes) as usize;
            let mut block = self.next_block(len)?;
            if block.len() < len {
                return Err(damaged("a file is truncated"));
            }
            block.truncate(len);
            (self.block, self.left) = (Cursor::new(block), self.left - len as u64);
        }
        self.block.read(into)
    }
}
