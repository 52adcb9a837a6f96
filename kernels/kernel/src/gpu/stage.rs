//! Copies a kernel's file arguments to GPU memory before a launch, and copies the writable files back
//! afterwards.
//!
//! Each file gets an allocation of its full size, because the kernel may access any part of it. A read-only
//! file needs no copy if the GPU memory service provides it.

use std::collections::BTreeMap;
use std::fs::File;
use std::ptr;

use super::cuda::{CudaStream, DeviceBuffer};
use super::memory::SharedGpuMemory;
use super::resident::{self, GpuMemoryClient};
use super::transfer::{Copier, TransferRange};
use crate::KernelError;
use crate::manifest::{Direction, Parameter};
use crate::values::{ArgumentView, KernelArguments};

const PAGE_BYTES: usize = 4 << 10;

/// A file that is passed to a compute kernel, as mapped in host memory. The fields determine which bytes must
/// be copied to or from the GPU.
pub(crate) struct HostFile<'a> {
    file: &'a File,
    /// The address at which the file is mapped in this process.
    pub(crate) host: usize,
    pub(crate) bytes: usize,
    pub(crate) is_written: bool,
}

/// The GPU memory that holds a file argument.
enum GpuBacking {
    Private(DeviceBuffer),
    /// Read-only memory from the GPU memory service, shared with other processes.
    Resident(SharedGpuMemory),
}

impl GpuBacking {
    const fn address(&self) -> u64 {
        match self {
            Self::Private(memory) => memory.0,
            Self::Resident(memory) => memory.address,
        }
    }
}

/// A file argument together with its GPU memory.
struct StagedFile<'a> {
    host_file: HostFile<'a>,
    backing: GpuBacking,
    /// A second GPU buffer that keeps the file's contents from before the launch. Comparing the two buffers
    /// shows which bytes the kernel changed. This is `Some` only if the file is writable and the launch is
    /// split among several tasks.
    original: Option<DeviceBuffer>,
}

impl StagedFile<'_> {
    fn transfer_range(&self) -> TransferRange<'_> {
        TransferRange {
            file: self.host_file.file,
            range: 0..self.host_file.bytes,
            memory: self.backing.address(),
        }
    }
}

/// The arguments of one launch, with GPU memory allocated for every file.
pub(super) struct StagedArguments<'a> {
    stream: &'a CudaStream<'a>,
    copier: Copier<'a>,
    files: Vec<StagedFile<'a>>,
    arguments: Vec<u64>,
    /// The connection to the GPU memory service. While it is open, the service keeps the files that it
    /// provided in GPU memory.
    _service: Option<GpuMemoryClient>,
}

impl<'a> StagedArguments<'a> {
    /// Allocates GPU memory for the file arguments, without uploading them yet.
    ///
    /// If `is_part` is set, other tasks run other parts of the same grid. Only changed bytes are then
    /// written back.
    pub(super) fn new(
        stream: &'a CudaStream<'a>,
        parameters: &[Parameter],
        values: &'a KernelArguments,
        is_part: bool,
    ) -> Result<Self, KernelError> {
        let host_files = files(parameters, values);
        let (service, mut resident) = acquire_resident(stream, &host_files);
        let copies = |host_file: &HostFile<'_>| if is_part && host_file.is_written { 2 } else { 1 };
        let own = host_files.iter().filter(|(id, _)| !resident.contains_key(id));
        let wanted = own.map(|(_, host_file)| host_file.bytes * copies(host_file)).sum::<usize>();
        let free = stream.free_bytes()?;
        if wanted > free {
            return Err(KernelError::new(format!(
                "the kernel's files need {} MiB, but {} has only {} MiB free; set device = \"cpu\" to run \
                 without GPU memory",
                wanted.div_ceil(1 << 20),
                stream.gpu.name(),
                free >> 20
            )));
        }
        let mut addresses = BTreeMap::new();
        let mut staged = Vec::new();
        for (id, host_file) in host_files {
            let backing = match resident.remove(&id) {
                Some(memory) => GpuBacking::Resident(memory),
                None => GpuBacking::Private(stream.allocate(host_file.bytes)?),
            };
            addresses.insert(id, backing.address());
            let original =
                (is_part && host_file.is_written).then(|| stream.allocate(host_file.bytes)).transpose()?;
            staged.push(StagedFile { host_file, backing, original });
        }
        let word = |argument| match argument {
            ArgumentView::Number(bytes) => u64::from_ne_bytes(bytes),
            ArgumentView::MappedFile { id, .. } => addresses[&id],
        };
        let arguments = values.arguments().map(word).collect();
        Ok(Self { stream, copier: Copier::new(stream.gpu), files: staged, arguments, _service: service })
    }

    /// Returns the launch arguments: scalar values, and the GPU addresses of files.
    pub(super) fn arguments(&self) -> &[u64] {
        &self.arguments
    }

    /// Uploads the files. That includes the outputs, so that unwritten elements keep their values, as on CPUs.
    pub(super) fn upload(&self) -> Result<(), KernelError> {
        let own = self.files.iter().filter(|staged| matches!(staged.backing, GpuBacking::Private(_)));
        let pieces: Vec<_> = own.map(StagedFile::transfer_range).collect();
        self.copier.upload(&pieces)?;
        for StagedFile { host_file, backing, original } in &self.files {
            if let Some(original) = original {
                self.stream.copy(backing.address(), original.0, host_file.bytes)?;
            }
        }
        Ok(())
    }

    /// Copies the writable arguments from GPU memory back to their files.
    pub(super) fn download(self) -> Result<(), KernelError> {
        let written = || self.files.iter().filter(|staged| staged.host_file.is_written);
        let whole: Vec<_> =
            written().filter(|staged| staged.original.is_none()).map(StagedFile::transfer_range).collect();
        self.copier.download(&whole)?;
        for staged in written() {
            if let Some(original) = &staged.original {
                self.download_changes(staged, original)?;
            }
        }
        Ok(())
    }

    /// Writes back only the bytes that this task's launch changed. Writing the whole file would overwrite the
    /// results of other tasks, which update the same file concurrently.
    fn download_changes(&self, staged: &StagedFile<'_>, original: &DeviceBuffer) -> Result<(), KernelError> {
        let host = staged.host_file.host;
        self.copier.for_each_chunk(&[staged.transfer_range()], |[new, old], piece, chunk| {
            let new = new.download(piece.memory + chunk.start as u64, chunk.len())?;
            let old = old.download(original.0 + chunk.start as u64, chunk.len())?;
            copy_changes(new, old, ptr::with_exposed_provenance_mut(host + chunk.start));
            Ok(())
        })
    }
}

/// Asks the GPU memory service for its copies of the large read-only files. Returns the connection to the
/// service and a map of the copies that it provided. The map's key is a file's device and inode number.
fn acquire_resident(
    stream: &CudaStream<'_>,
    host_files: &BTreeMap<(u64, u64), HostFile<'_>>,
) -> (Option<GpuMemoryClient>, BTreeMap<(u64, u64), SharedGpuMemory>) {
    let mut resident = BTreeMap::new();
    let is_candidate =
        |host_file: &HostFile<'_>| !host_file.is_written && host_file.bytes >= resident::BYTES_MIN;
    let mut wanted = host_files.iter().filter(|(_, host_file)| is_candidate(host_file)).peekable();
    let service = wanted.peek().and_then(|_| GpuMemoryClient::from_env(stream.gpu));
    let Some(service) = service else { return (None, resident) };
    for (id, host_file) in wanted {
        match service.acquire(stream.gpu, host_file.file, host_file.bytes) {
            Ok(memory) => resident.extend(memory.map(|memory| (*id, memory))),
            Err(e) => {
                eprintln!(
                    "kernel: cannot reach the GPU memory service: {e}; copying the files to the GPU instead"
                );
                break;
            }
        }
    }
    (Some(service), resident)
}

/// Collects the distinct file arguments, keyed by device and inode number.
pub(crate) fn files<'a>(
    parameters: &[Parameter],
    values: &'a KernelArguments,
) -> BTreeMap<(u64, u64), HostFile<'a>> {
    let mut all = BTreeMap::<_, HostFile<'_>>::new();
    for (at, argument) in values.arguments().enumerate() {
        let ArgumentView::MappedFile { id, file, host, bytes } = argument else { continue };
        let (host, direction) = (host.expose_provenance(), parameters[at].direction);
        let is_written = direction != Some(Direction::In);
        let host_file = all.entry(id).or_insert(HostFile { file, host, bytes, is_written });
        if is_written {
            // Switch to this argument's writable descriptor and mapping. An earlier argument may have opened
            // the same file read-only under another path.
            (host_file.file, host_file.host, host_file.is_written) = (file, host, true);
        }
    }
    all
}

/// Compares `new` with `old`, and copies each changed byte to the same offset in the destination `to`.
pub(crate) fn copy_changes(new: &[u8], old: &[u8], to: *mut u8) {
    // Compare whole pages first, which is faster because most pages are unchanged.
    for (page, (new, old)) in new.chunks(PAGE_BYTES).zip(old.chunks(PAGE_BYTES)).enumerate() {
        if new == old {
            continue;
        }
        for (at, _) in new.iter().zip(old).enumerate().filter(|(_, (new, old))| new != old) {
            #[expect(unsafe_code, reason = "other tasks write to the mapped file concurrently")]
            // SAFETY: the file stays mapped as long as its `KernelArguments` exist, and only single bytes within the
            // mapping are written.
            unsafe {
                to.add(page * PAGE_BYTES + at).write(new[at]);
            }
        }
    }
}
