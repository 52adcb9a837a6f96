//! Gives an OpenCL device the kernel's arguments, runs the kernel, and brings the results back to the files.
#![expect(unsafe_code, reason = "OpenCL takes raw pointers to the mapped files")]

use std::collections::BTreeMap;
use std::ptr;

use opencl3::kernel::{Kernel, set_kernel_arg};
use opencl3::memory::{
    Buffer, CL_MAP_READ, CL_MEM_COPY_HOST_PTR, CL_MEM_READ_ONLY, CL_MEM_READ_WRITE, CL_MEM_USE_HOST_PTR,
    ClMem,
};
use opencl3::types::CL_BLOCKING;

use super::device::{HostAccess, OpenClDevice, failed};
use crate::KernelError;
use crate::gpu::stage::{HostFile, copy_changes, files};
use crate::manifest::Parameter;
use crate::values::{ArgumentView, KernelArguments};

/// The part of the grid that one task runs. Each array holds a number of threads for each of the three
/// dimensions.
pub(super) struct WorkRange {
    pub(super) offset: [usize; 3],
    pub(super) threads: [usize; 3],
    pub(super) block: [usize; 3],
    /// True if other tasks run other parts of the grid, and write to the same files.
    is_part: bool,
}

impl WorkRange {
    /// Describes `count` blocks, starting with the block `first`.
    pub(super) fn new(first: [u32; 3], count: [u32; 3], block: [u32; 3], is_part: bool) -> Self {
        let threads = |blocks: [u32; 3]| std::array::from_fn(|at| blocks[at] as usize * block[at] as usize);
        Self { offset: threads(first), threads: threads(count), block: threads([1; 3]), is_part }
    }

    /// Checks that the device can run the kernel with blocks of this size.
    pub(super) fn check(&self, device: &OpenClDevice, kernel: &Kernel) -> Result<(), KernelError> {
        let max = kernel.get_work_group_size(device.info.id()).map_err(failed("query the kernel"))?;
        if self.block.iter().product::<usize>() <= max {
            return Ok(());
        }
        Err(KernelError::new(format!(
            "block = {:?}: {} runs this kernel with at most {max} threads in a block",
            self.block, device.name
        )))
    }
}

/// A file argument with its OpenCL buffer.
struct FileBuffer<'a> {
    file: HostFile<'a>,
    buffer: Buffer<u8>,
    /// A copy of the file's contents from before the launch. It is kept if the device may work on a copy
    /// while other tasks write to the same file. Only the bytes that differ from it are then written back.
    original: Option<Vec<u8>>,
}

impl<'a> FileBuffer<'a> {
    /// Creates a buffer that is the file's mapping itself if the device allows that, and a copy otherwise.
    fn new(device: &OpenClDevice, file: HostFile<'a>, is_part: bool) -> Result<Self, KernelError> {
        let host = ptr::with_exposed_provenance_mut::<u8>(file.host);
        let needs_original = is_part && file.is_written && device.host_access != HostAccess::Direct;
        // SAFETY: the mapping has this length, and lives as long as `file`.
        let mut original =
            needs_original.then(|| unsafe { std::slice::from_raw_parts(host, file.bytes) }.to_vec());
        let source = original.as_mut().map_or(host, Vec::as_mut_ptr);
        let access = if file.is_written { CL_MEM_READ_WRITE } else { CL_MEM_READ_ONLY };
        // SAFETY: `source` points to `file.bytes` bytes that outlive the buffer.
        let create =
            |how| unsafe { Buffer::create(&device.context, access | how, file.bytes, source.cast()) };
        let buffer = if needs_original || device.host_access == HostAccess::Separate {
            create(CL_MEM_COPY_HOST_PTR)
        } else {
            // Try to use the file's mapping directly. On a GPU, fall back to a copy, because the driver may
            // refuse to pin the pages of a mapped file.
            create(CL_MEM_USE_HOST_PTR).or_else(|e| {
                if device.host_access == HostAccess::Direct { Err(e) } else { create(CL_MEM_COPY_HOST_PTR) }
            })
        };
        let buffer = buffer.map_err(failed(&format!(
            "fit a file of {} MiB on {}",
            file.bytes.div_ceil(1 << 20),
            device.name
        )))?;
        Ok(Self { file, buffer, original })
    }

    /// Makes the kernel's writes appear in the file.
    fn write_back(&self, device: &OpenClDevice) -> opencl3::Result<()> {
        let (host, bytes) = (ptr::with_exposed_provenance_mut::<u8>(self.file.host), self.file.bytes);
        let mut mapped = ptr::null_mut();
        // SAFETY: the range is the whole buffer, and the call blocks until the mapping is ready.
        unsafe {
            device.queue.enqueue_map_buffer(
                &self.buffer,
                CL_BLOCKING,
                CL_MAP_READ,
                0,
                bytes,
                &mut mapped,
                &[],
            )
        }?;
        match &self.original {
            Some(original) => {
                // SAFETY: OpenCL has mapped `bytes` bytes at this address.
                let result = unsafe { std::slice::from_raw_parts(mapped.cast(), bytes) };
                copy_changes(result, original, host);
            }
            // There is nothing to copy. The buffer is the file's own mapping, which OpenCL has just brought
            // up to date.
            None if mapped.cast() == host => {}
            // SAFETY: both mappings have `bytes` bytes, they are distinct, and the file's mapping is writable.
            None => unsafe { host.copy_from_nonoverlapping(mapped.cast(), bytes) },
        }
        // SAFETY: the pointer comes from mapping this buffer, and is not used again.
        unsafe { device.queue.enqueue_unmap_mem_object(self.buffer.get(), mapped, &[]) }?.wait()
    }
}

/// Runs a kernel whose parameters match `parameters`, and waits until the results are in the files' mappings.
pub(super) fn run(
    device: &OpenClDevice,
    kernel: &Kernel,
    range: &WorkRange,
    parameters: &[Parameter],
    values: &KernelArguments,
) -> Result<(), KernelError> {
    let mut buffers = BTreeMap::new();
    for (id, file) in files(parameters, values) {
        buffers.insert(id, FileBuffer::new(device, file, range.is_part)?);
    }
    for (at, (parameter, value)) in (0..).zip(parameters.iter().zip(values.arguments())) {
        let set = match value {
            ArgumentView::Number(bytes) => {
                // SAFETY: `bytes` is at least as long as the number's type.
                unsafe {
                    set_kernel_arg(kernel.get(), at, parameter.kind.bytes() as usize, bytes.as_ptr().cast())
                }
                .map_err(Into::into)
            }
            // SAFETY: the kernel's parameter is a pointer, and the buffer outlives the launch.
            ArgumentView::MappedFile { id, .. } => unsafe { kernel.set_arg(at, &buffers[&id].buffer.get()) },
        };
        set.map_err(failed(&format!("pass the argument {}", parameter.name)))?;
    }
    let [offset, threads, block] = [&range.offset, &range.threads, &range.block].map(|sizes| sizes.as_ptr());
    // SAFETY: each array has three elements, and all of the kernel's arguments are set.
    let launched =
        unsafe { device.queue.enqueue_nd_range_kernel(kernel.get(), 3, offset, threads, block, &[]) };
    launched.and_then(|event| event.wait()).map_err(failed("run the kernel"))?;
    buffers
        .values()
        .filter(|buffer| buffer.file.is_written)
        .try_for_each(|buffer| buffer.write_back(device))
        .map_err(failed("read the results"))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::FileExt;

    use super::super::device::CPU;
    use super::*;
    use crate::manifest::{Direction, Number};

    /// Simulates each kind of GPU memory on PoCL, the OpenCL implementation for CPUs. The device writes 7 to
    /// the file's first byte, while another task writes 9 to its last byte. Both writes must survive if the
    /// grid is split among tasks.
    #[test]
    fn results_reach_the_file_and_parts_preserve_other_writes() {
        let mut device = OpenClDevice::open(CPU).expect("PoCL");
        let parameters = [Parameter {
            name: "x".into(),
            kind: Number::U8,
            direction: Some(Direction::InOut),
            shape: Vec::new(),
        }];
        for (access, is_part, last) in [
            (HostAccess::Direct, true, 9),
            (HostAccess::Unified, true, 9),
            (HostAccess::Separate, true, 9),
            (HostAccess::Unified, false, 9),
            (HostAccess::Separate, false, 3),
        ] {
            device.host_access = access;
            let temporary = tempfile::NamedTempFile::new().expect("a file");
            fs::write(&temporary, [1, 2, 3]).expect("write");
            let values =
                KernelArguments::of(&parameters, &[temporary.path().display().to_string()]).expect("mapped");
            let (_, file) = files(&parameters, &values).pop_first().expect("one file");
            let mut staged = FileBuffer::new(&device, file, is_part).expect("a buffer");
            // SAFETY: the write is within the buffer, and the call blocks.
            unsafe { device.queue.enqueue_write_buffer(&mut staged.buffer, CL_BLOCKING, 0, &[7], &[]) }
                .expect("write");
            temporary.as_file().write_all_at(&[9], 2).expect("write");
            staged.write_back(&device).expect("write back");
            assert_eq!(fs::read(&temporary).expect("read"), [7, 2, last], "{access:?} {is_part}");
        }
    }
}
