//! Stages a kernel's file arguments in GPU memory.
//!
//! Each file gets an allocation of its full size, because the kernel may access any part of it. Writable
//! files are copied back after the launch. A read-only file that the GPU memory service provides is used in
//! place.

use std::collections::BTreeMap;
use std::fs::File;
use std::ptr;

use super::cuda::{Lane, Own};
use super::held::{self, Holder};
use super::memory::Shared;
use super::ring::{self, Piece};
use crate::Failed;
use crate::manifest::{Direction, Parameter};
use crate::values::{Argument, Values};

const PAGE_BYTES: usize = 4 << 10;

/// A file argument on the host, with the information that determines which of its bytes must be transferred.
struct Region<'a> {
    file: &'a File,
    /// The address at which the file is mapped in this process.
    host: usize,
    bytes: usize,
    /// The number of leading bytes that the kernel only writes, and that therefore need no upload.
    unread: usize,
    is_written: bool,
}

/// The GPU memory that holds a file argument.
enum Place {
    Own(Own),
    /// Read-only memory from the GPU memory service, shared with other processes.
    Held(Shared),
}

impl Place {
    const fn address(&self) -> u64 {
        match self {
            Self::Own(memory) => memory.0,
            Self::Held(memory) => memory.address,
        }
    }
}

/// A file argument together with its GPU memory.
struct Staged<'a> {
    region: Region<'a>,
    place: Place,
    /// A second GPU buffer with the file's original contents. It exists if only changed bytes may be written
    /// back.
    sent: Option<Own>,
}

impl Staged<'_> {
    /// Returns the transfer range from offset `from` to the end of the file.
    fn piece(&self, from: usize) -> Piece<'_> {
        Piece { file: self.region.file, range: from..self.region.bytes, memory: self.place.address() }
    }
}

/// The arguments of one launch, with GPU memory allocated for every file.
pub(super) struct Stage<'a> {
    lane: &'a Lane<'a>,
    regions: Vec<Staged<'a>>,
    arguments: Vec<u64>,
    /// The connection to the GPU memory service, which keeps the shared files resident while it is open.
    _holder: Option<Holder>,
}

impl<'a> Stage<'a> {
    /// Allocates GPU memory for the file arguments, without uploading them yet.
    ///
    /// If `is_part` is set, other tasks run other parts of the same grid. Every file is then uploaded in
    /// full, and only changed bytes are written back.
    pub(super) fn new(
        lane: &'a Lane<'a>,
        parameters: &[Parameter],
        values: &'a Values,
        is_part: bool,
    ) -> Result<Self, Failed> {
        let mut regions = regions(parameters, values);
        if is_part {
            regions.values_mut().for_each(|region| region.unread = 0);
        }
        let (holder, mut held) = held(lane, &regions);
        let copies = |region: &Region<'_>| if is_part && region.is_written { 2 } else { 1 };
        let own = regions.iter().filter(|(id, _)| !held.contains_key(id));
        let wanted = own.map(|(_, region)| region.bytes * copies(region)).sum::<usize>();
        let free = lane.free_bytes()?;
        if wanted > free {
            return Err(Failed::new(format!(
                "the kernel's files need {} MiB, but {} has only {} MiB free; set device = \"cpu\" to run \
                 without GPU memory",
                wanted.div_ceil(1 << 20),
                lane.gpu.name(),
                free >> 20
            )));
        }
        let mut places = BTreeMap::new();
        let mut staged = Vec::new();
        for (id, region) in regions {
            let place = match held.remove(&id) {
                Some(memory) => Place::Held(memory),
                None => Place::Own(lane.allocate(region.bytes)?),
            };
            places.insert(id, place.address());
            let sent = (is_part && region.is_written).then(|| lane.allocate(region.bytes)).transpose()?;
            staged.push(Staged { region, place, sent });
        }
        let word = |argument| match argument {
            Argument::Number(bytes) => u64::from_ne_bytes(bytes),
            Argument::Region { id, .. } => places[&id],
        };
        let arguments = values.arguments().map(word).collect();
        Ok(Self { lane, regions: staged, arguments, _holder: holder })
    }

    /// Returns the launch arguments: scalar values, and the GPU addresses of files.
    pub(super) fn arguments(&self) -> &[u64] {
        &self.arguments
    }

    /// Uploads the bytes that the kernel may read.
    pub(super) fn send(&self) -> Result<(), Failed> {
        let own = || self.regions.iter().filter(|staged| matches!(staged.place, Place::Own(_)));
        for Staged { region, place, .. } in own().filter(|staged| staged.region.unread > 0) {
            // Zero the bytes that are not uploaded, so that the job cannot see another job's leftover data.
            self.lane.clear(place.address(), region.unread)?;
        }
        let pieces: Vec<_> = own().map(|staged| staged.piece(staged.region.unread)).collect();
        ring::send(self.lane.gpu, &pieces)?;
        for Staged { region, place, sent } in &self.regions {
            if let Some(sent) = sent {
                self.lane.copy(place.address(), sent.0, region.bytes)?;
            }
        }
        Ok(())
    }

    /// Copies the writable arguments from GPU memory back to their files.
    pub(super) fn fetch(self) -> Result<(), Failed> {
        let written = || self.regions.iter().filter(|staged| staged.region.is_written);
        let whole: Vec<_> =
            written().filter(|staged| staged.sent.is_none()).map(|staged| staged.piece(0)).collect();
        ring::fetch(self.lane.gpu, &whole)?;
        for staged in written() {
            if let Some(sent) = &staged.sent {
                self.fetch_changes(staged, sent)?;
            }
        }
        Ok(())
    }

    /// Writes back only the bytes that the kernel changed, because other tasks write the bytes in between
    /// concurrently.
    fn fetch_changes(&self, staged: &Staged<'_>, sent: &Own) -> Result<(), Failed> {
        let host = staged.region.host;
        ring::each(self.lane.gpu, &[staged.piece(0)], 2, |lane, buffer, piece, part| {
            let (new, old) = buffer.split_at_mut(buffer.len() / 2);
            let (new, old) = (&mut new[..part.len()], &mut old[..part.len()]);
            lane.fetch(piece.memory + part.start as u64, new)?;
            lane.fetch(sent.0 + part.start as u64, old)?;
            copy_changes(new, old, ptr::with_exposed_provenance_mut(host + part.start));
            Ok(())
        })
    }
}

/// Requests the large read-only files from the GPU memory service. Returns the connection, and the memory
/// obtained, keyed by device and inode number.
fn held(
    lane: &Lane<'_>,
    regions: &BTreeMap<(u64, u64), Region<'_>>,
) -> (Option<Holder>, BTreeMap<(u64, u64), Shared>) {
    let mut held = BTreeMap::new();
    let is_one = |region: &Region<'_>| !region.is_written && region.bytes >= held::BYTES_MIN;
    let mut wanted = regions.iter().filter(|(_, region)| is_one(region)).peekable();
    let holder = wanted.peek().and_then(|_| Holder::of_job(lane.gpu));
    let Some(holder) = holder else { return (None, held) };
    for (id, region) in wanted {
        match holder.take(lane.gpu, region.file, region.bytes) {
            Ok(memory) => held.extend(memory.map(|memory| (*id, memory))),
            Err(e) => {
                eprintln!(
                    "kernel: cannot reach the GPU memory service: {e}; copying the files to the GPU instead"
                );
                break;
            }
        }
    }
    (Some(holder), held)
}

/// Collects the distinct file arguments, keyed by device and inode number.
fn regions<'a>(parameters: &[Parameter], values: &'a Values) -> BTreeMap<(u64, u64), Region<'a>> {
    let mut all = BTreeMap::<_, Region<'_>>::new();
    for (at, argument) in values.arguments().enumerate() {
        let Argument::Region { id, file, host, bytes } = argument else { continue };
        let (host, direction) = (host.expose_provenance(), parameters[at].direction);
        let (is_written, is_shaped) = (direction != Some(Direction::In), !parameters[at].shape.is_empty());
        let shaped = values.shaped(parameters, at).filter(|_| direction == Some(Direction::Out) && is_shaped);
        let unread = shaped.map_or(0, |shaped| shaped.min(bytes as u64) as usize);
        let region = all.entry(id).or_insert(Region { file, host, bytes, unread, is_written });
        region.unread = region.unread.min(unread);
        if is_written {
            // Use this argument's descriptor and mapping, because another path to the same file may have been
            // opened read-only.
            (region.file, region.host, region.is_written) = (file, host, true);
        }
    }
    all
}

/// Writes to `to` the bytes of `new` that differ from `old`.
fn copy_changes(new: &[u8], old: &[u8], to: *mut u8) {
    // Compare whole pages first, which is faster because most pages are unchanged.
    for (page, (new, old)) in new.chunks(PAGE_BYTES).zip(old.chunks(PAGE_BYTES)).enumerate() {
        if new == old {
            continue;
        }
        for (at, _) in new.iter().zip(old).enumerate().filter(|(_, (new, old))| new != old) {
            #[expect(unsafe_code, reason = "other tasks write to the mapped file concurrently")]
            // SAFETY: the file stays mapped as long as its `Values` exist, and only single bytes within the
            // mapping are written.
            unsafe {
                to.add(page * PAGE_BYTES + at).write(new[at]);
            }
        }
    }
}
