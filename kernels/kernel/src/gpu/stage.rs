//! Regions in the device's memory: each is copied there as a whole, since a kernel may touch all of it, and copied back when the
//! kernel writes to it. One that is only read, and has a copy there already, is used as it is.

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

/// A region as this process has it, and what of it has to be copied.
struct Region<'a> {
    file: &'a File,
    /// Where it is mapped.
    host: usize,
    bytes: usize,
    /// First bytes that the kernel writes without a look at them.
    unread: usize,
    is_written: bool,
}

/// Where it lies in the device's memory.
enum Place {
    Own(Own),
    /// A copy that others use, too.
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

/// A region in both places.
struct Staged<'a> {
    region: Region<'a>,
    place: Place,
    /// What was sent, if only changes are to come back.
    sent: Option<Own>,
}

impl Staged<'_> {
    /// What of it is copied, from a byte on.
    fn piece(&self, from: usize) -> Piece<'_> {
        Piece { file: self.region.file, range: from..self.region.bytes, memory: self.place.address() }
    }
}

/// The arguments of one launch, with all regions in the device's memory.
pub(super) struct Stage<'a> {
    lane: &'a Lane<'a>,
    regions: Vec<Staged<'a>>,
    arguments: Vec<u64>,
    /// What it gave stays as long as this.
    _holder: Option<Holder>,
}

impl<'a> Stage<'a> {
    /// Make room for them; nothing is copied yet. When others run parts of the same grid, each region goes there whole, and
    /// only what has changed there comes back.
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

    /// What the kernel is called with.
    pub(super) fn arguments(&self) -> &[u64] {
        &self.arguments
    }

    /// Copy to the device what the kernel may read.
    pub(super) fn send(&self) -> Result<(), Failed> {
        let own = || self.regions.iter().filter(|staged| matches!(staged.place, Place::Own(_)));
        for Staged { region, place, .. } in own().filter(|staged| staged.region.unread > 0) {
            // Whatever others left there is not for this job.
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

    /// Copy back what it may have written: the files have it when this returns.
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

    /// Write what the kernel has changed, and nothing else: others write between that at the same time.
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

/// Copies of regions that are only read, by what their files are known by, and who gave them.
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

/// Each region once, by what its file is known by.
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
            // Another name of the same file may be open to be read only.
            (region.file, region.host, region.is_written) = (file, host, true);
        }
    }
    all
}

/// Copy the bytes of `new` that `old` has not.
fn copy_changes(new: &[u8], old: &[u8], to: *mut u8) {
    // Most pages are as they were, and are compared faster as a whole.
    for (page, (new, old)) in new.chunks(PAGE_BYTES).zip(old.chunks(PAGE_BYTES)).enumerate() {
        if new == old {
            continue;
        }
        for (at, _) in new.iter().zip(old).enumerate().filter(|(_, (new, old))| new != old) {
            #[expect(unsafe_code, reason = "a region is plain memory, and others change it meanwhile")]
            // SAFETY: the region is mapped as long as its values live, and only single bytes of it are written.
            unsafe {
                to.add(page * PAGE_BYTES + at).write(new[at]);
            }
        }
    }
}
