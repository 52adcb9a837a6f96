//! The request handlers of the GPU memory service.

use std::fmt::Write as _;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, OnceLock};

use kos_types::lock;

use super::ALLOCATIONS_MAX;
use super::file::{ClientFile, seal};
use super::mover::{GpuAllocation, GpuDevice, MoverCommand};
use super::packet::Packet;
use super::table::{AllocationId, AllocationSpec, AllocationTable, GpuClientId};
use crate::Gpu;

/// The prefix of every GPU UUID.
const UUID_PREFIX: &str = "GPU-";

/// A lazily initialized GPU allocation. The first client that needs it creates it, and concurrent clients
/// wait for the result.
type AllocationSlot = Arc<OnceLock<Result<GpuAllocation, String>>>;

/// A client connection and the user ID of its peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct GpuClient {
    pub(super) id: GpuClientId,
    pub(super) user: u32,
}

/// A response: one line of text and an optional file descriptor.
pub(super) type GpuResponse = (String, Option<OwnedFd>);

/// The state of the GPU memory service: the node's GPUs and their allocations.
pub(super) struct GpuMemoryService {
    devices: Vec<Arc<GpuDevice>>,
    table: Mutex<AllocationTable<AllocationSlot>>,
    /// The user who runs the service. Only this user and root may send administrative requests.
    user: u32,
}

fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what.into())
}

impl GpuMemoryService {
    /// Creates the service. `bytes` is the most memory that it may use on each GPU.
    pub(super) fn new(gpus: Vec<Gpu>, bytes: u64) -> Self {
        let budgets = gpus.iter().map(|gpu| if gpu.mem_bytes > 0 { bytes.min(gpu.mem_bytes) } else { bytes });
        let table = Mutex::new(AllocationTable::new(budgets, ALLOCATIONS_MAX));
        let devices = gpus.into_iter().map(GpuDevice::new).collect();
        Self { devices, table, user: rustix::process::geteuid().as_raw() }
    }

    /// Runs `act` with the table locked. Evicted memory is freed after unlocking, because that can be slow.
    fn with_table<T>(&self, act: impl FnOnce(&mut AllocationTable<AllocationSlot>) -> T) -> T {
        let (result, gone) = {
            let mut table = lock(&self.table);
            (act(&mut table), table.removed())
        };
        drop(gone);
        result
    }

    pub(super) fn disconnect(&self, client: GpuClientId) {
        self.with_table(|table| table.disconnect(client));
    }

    /// Parses and executes one request.
    pub(super) fn handle(
        &self,
        client: GpuClient,
        Packet { text, files }: Packet,
    ) -> io::Result<GpuResponse> {
        let words: Vec<_> = text.split(' ').collect();
        let mut files = files.into_iter();
        let mut file = || files.next().ok_or_else(|| invalid("the request lacks a file descriptor"));
        let size = |word: &str| match word.parse() {
            Ok(size) if size > 0 => Ok(size),
            _ => Err(invalid(format!("{word:?} is not a positive number of bytes"))),
        };
        match words[..] {
            ["take", gpu] => {
                self.take(client, self.gpu(gpu)?, &Self::owned_file(client, file()?, false)?, false)
            }
            ["take", gpu, "again"] => {
                self.take(client, self.gpu(gpu)?, &Self::owned_file(client, file()?, false)?, true)
            }
            ["take", gpu, "aligned"] => self.take_aligned(client, self.gpu(gpu)?, file()?),
            ["create", gpu, bytes] => {
                let (gpu, size) = (self.gpu(gpu)?, size(bytes)?);
                self.create(client, gpu, file()?, size)
            }
            ["give", gpu, bytes] => {
                let (gpu, size) = (self.gpu(gpu)?, size(bytes)?);
                self.give(client, gpu, (file()?, file()?), size)?;
                Ok(("done".to_owned(), None))
            }
            ["status"] => self.status(client),
            [command @ ("drain" | "undrain"), gpu] => {
                self.check_admin(client)?;
                let gpu = self.gpu(gpu)?;
                self.with_table(|table| table.drain(gpu, command == "drain"));
                Ok(("done".to_owned(), None))
            }
            _ => Err(invalid(format!("{text:?} is not a valid request"))),
        }
    }

    /// Returns the index of the GPU that `name` identifies, either by UUID or as the N in `/dev/nvidia<N>`.
    fn gpu(&self, name: &str) -> io::Result<usize> {
        let is_it = |device: &Arc<GpuDevice>| device.gpu.uuid == name || device.gpu.minor.to_string() == name;
        match self.devices.iter().position(is_it) {
            Some(at) => Ok(at),
            // Accept any UUID if the node has only one GPU and that GPU's UUID is unknown. The driver may not
            // report the UUID until the GPU has been used.
            None if name.starts_with(UUID_PREFIX)
                && self.devices.len() == 1
                && !self.devices[0].gpu.uuid.starts_with(UUID_PREFIX) =>
            {
                Ok(0)
            }
            None => Err(invalid(format!("there is no GPU {name:?} here"))),
        }
    }

    /// Checks that the client may send administrative requests, which requires root or the service's own
    /// user.
    pub(super) fn check_admin(&self, client: GpuClient) -> io::Result<()> {
        if client.user == 0 || client.user == self.user {
            Ok(())
        } else {
            Err(invalid("only the node may send this request"))
        }
    }

    /// Validates a client's file, and requires the client to be its owner or root. Read permission is not
    /// enough, because any process that receives the GPU memory can write to it.
    fn owned_file(client: GpuClient, file: OwnedFd, writes: bool) -> io::Result<ClientFile> {
        let client_file = ClientFile::validate(file, writes)?;
        if client.user != 0 && client.user != client_file.owner {
            return Err(invalid("only the file's owner and root may access its GPU memory"));
        }
        Ok(client_file)
    }

    /// Handles a "take" request, which asks for a file's GPU memory. For a sealed (immutable) file, that is a
    /// cached copy of its contents. For any other file, it is the writable buffer from an earlier "create"
    /// request.
    ///
    /// `again` forces a sealed file to be reloaded. A client sets it if the GPU has lost the earlier copy.
    fn take(
        &self,
        client: GpuClient,
        gpu: usize,
        client_file: &ClientFile,
        again: bool,
    ) -> io::Result<GpuResponse> {
        if client_file.sealed.is_some() {
            if again {
                self.with_table(|table| table.invalidate_file(client_file.id, gpu));
            }
            return self.sealed_memory(client.id, gpu, client_file, 0);
        }
        let (at, spec) = self.with_table(|table| table.buffer(client_file.id)).ok_or_else(|| {
            invalid("the file is not sealed, so its contents could change; run `kos seal` on it")
        })?;
        if at != gpu {
            return Err(invalid(format!(
                "the file is being written on another GPU, {}",
                self.devices[at].gpu.uuid
            )));
        }
        let gone = || {
            Arc::new(OnceLock::from(Err("the buffer was evicted to make room for other files".to_owned())))
        };
        self.memory((client.id, gpu), &spec, gone, || Err(io::Error::other("the buffer no longer exists")))
    }

    /// Handles a request for a file's GPU memory, with the tensor data aligned. For a safetensors file, this
    /// puts padding before the file's contents. The length of the padding is appended to the response.
    ///
    /// This is separate from the plain "take" request, whose clients expect the file at offset 0.
    fn take_aligned(&self, client: GpuClient, gpu: usize, file: OwnedFd) -> io::Result<GpuResponse> {
        let client_file = Self::owned_file(client, file, false)?;
        let offset = if client_file.sealed.is_some() { client_file.aligning_offset()? } else { 0 };
        let (text, memory) = match offset {
            0 => self.take(client, gpu, &client_file, false)?,
            _ => self.sealed_memory(client.id, gpu, &client_file, offset)?,
        };
        Ok((format!("{text} {offset}"), memory))
    }

    /// Returns GPU memory that holds a copy of a sealed file, loading the file if necessary. The copy starts
    /// `offset` bytes into the memory.
    fn sealed_memory(
        &self,
        client: GpuClientId,
        gpu: usize,
        client_file: &ClientFile,
        offset: u64,
    ) -> io::Result<GpuResponse> {
        let version = client_file.sealed.ok_or_else(|| invalid("the file is no longer sealed"))?;
        if version.size == 0 {
            return Err(invalid("the file is empty"));
        }
        let load = || {
            let memory = self.devices[gpu].allocate(&MoverCommand::Load {
                file: &client_file.file,
                size: version.size,
                offset,
            })?;
            // Check the file's version again, because the file may have been made writable and modified
            // during the load.
            if client_file.refresh()?.sealed == Some(version) {
                Ok(memory)
            } else {
                Err(io::Error::other("the file changed while it was being loaded; try again"))
            }
        };
        self.memory(
            (client, gpu),
            &AllocationSpec { offset, ..client_file.allocation_spec(Some(version), version.size) },
            AllocationSlot::default,
            load,
        )
    }

    fn memory(
        &self,
        requester: (GpuClientId, usize),
        spec: &AllocationSpec,
        slot: impl FnOnce() -> AllocationSlot,
        make: impl FnOnce() -> io::Result<GpuAllocation>,
    ) -> io::Result<GpuResponse> {
        let (id, slot) = self
            .with_table(|table| table.acquire(requester, spec, slot))
            .map_err(|why| invalid(why.to_string()))?;
        let GpuAllocation { memory, bytes, .. } = self.get_or_create(id, &slot, make)?;
        let is = if spec.version.is_some() { "sealed" } else { "open" };
        Ok((format!("memory {bytes} {} {is}", spec.size), Some(memory.try_clone()?)))
    }

    /// Returns the memory in a slot, calling `make` if this client is the first to need it.
    fn get_or_create<'a>(
        &self,
        id: AllocationId,
        slot: &'a AllocationSlot,
        make: impl FnOnce() -> io::Result<GpuAllocation>,
    ) -> io::Result<&'a GpuAllocation> {
        slot.get_or_init(|| make().map_err(|e| e.to_string())).as_ref().map_err(|why| {
            // Remove the failed entry, so that the next request retries.
            self.with_table(|table| table.remove(id));
            io::Error::other(why.clone())
        })
    }

    /// Allocates a writable GPU buffer for an empty file. The file stays empty until a client sends a "give"
    /// request, which writes the buffer to the file.
    fn create(&self, client: GpuClient, gpu: usize, file: OwnedFd, size: u64) -> io::Result<GpuResponse> {
        let client_file = Self::owned_file(client, file, true)?;
        if client_file.size > 0 || client_file.sealed.is_some() {
            return Err(invalid("the file must be empty and not sealed"));
        }
        let spec = client_file.allocation_spec(None, size);
        let taken = self.with_table(|table| match table.buffer(client_file.id) {
            Some(_) => Err(invalid("the file already has GPU memory: use a `take` request")),
            None => table
                .acquire((client.id, gpu), &spec, AllocationSlot::default)
                .map_err(|why| invalid(why.to_string())),
        });
        let (id, slot) = taken?;
        let GpuAllocation { memory, bytes, .. } =
            self.get_or_create(id, &slot, || self.devices[gpu].allocate(&MoverCommand::Allocate(size)))?;
        Ok((format!("memory {bytes} {size} open"), Some(memory.try_clone()?)))
    }

    /// Writes a client's GPU memory to an empty file and seals the file. The memory then serves as the file's
    /// cached contents.
    fn give(
        &self,
        client: GpuClient,
        gpu: usize,
        (file, memory): (OwnedFd, OwnedFd),
        size: u64,
    ) -> io::Result<()> {
        let client_file = Self::owned_file(client, file, true)?;
        if client_file.size > 0 || client_file.sealed.is_some() {
            return Err(invalid("the file must be empty and not sealed"));
        }
        let (reader, id) = (client_file.reader()?, client_file.id);
        let memory = self.devices[gpu].save(&client_file.file, memory, size)?;
        // Close the writable descriptor, because a file cannot be sealed while it is open for writing.
        drop(client_file);
        let client_file = seal(reader, id.device)?;
        let version = client_file.sealed.filter(|version| version.size == size);
        let version =
            version.ok_or_else(|| io::Error::other("another process wrote to the file in the meantime"))?;
        let spec = client_file.allocation_spec(Some(version), size);
        self.with_table(|table| {
            table.remove_file(id);
            // Ignore a failure to cache the memory. The file is complete, and can be loaded on its next use.
            _ = table.acquire((client.id, gpu), &spec, || Arc::new(OnceLock::from(Ok(memory))));
        });
        Ok(())
    }

    /// Preloads a file that has just been sealed (made immutable). Uses the GPU with the most free memory.
    /// Does nothing if the file is already on a GPU.
    pub(super) fn preload(&self, client: GpuClientId, file: File) -> io::Result<()> {
        let client_file = ClientFile::validate(file.into(), false)?;
        // Skip the file if it has been made writable again or emptied since the request was queued.
        let Some(version) = client_file.sealed.filter(|version| version.size > 0) else { return Ok(()) };
        let spec = client_file.allocation_spec(Some(version), version.size);
        let gpu = self.with_table(|table| if table.has(&spec) { None } else { table.emptiest() });
        gpu.map_or(Ok(()), |gpu| {
            self.sealed_memory(client, gpu, &client_file, client_file.aligning_offset()?).map(drop)
        })
    }

    /// Reports each GPU's usage and resident files. The report is returned in a memfd, because it may exceed
    /// the packet size. Ordinary users see only their own files.
    fn status(&self, client: GpuClient) -> io::Result<GpuResponse> {
        let sees_all = self.check_admin(client).is_ok();
        let mut text = String::new();
        for (at, device) in self.devices.iter().enumerate() {
            let (usage, allocations) = self.with_table(|table| (table.usage(at), table.list(at)));
            // Writing to a string does not fail.
            let _ = writeln!(
                text,
                "gpu {} {} {} {} {}",
                device.gpu.minor,
                device.gpu.uuid,
                usage.budget,
                usage.used,
                if usage.is_drained { "drained" } else { "open" }
            );
            for allocation in
                allocations.into_iter().filter(|allocation| sees_all || allocation.spec.owner == client.user)
            {
                let (bytes, owner, clients) = (allocation.bytes, allocation.spec.owner, allocation.clients);
                let _ = writeln!(text, "file {bytes} {owner} {clients} {}", allocation.spec.name);
            }
        }
        let file = rustix::fs::memfd_create("status", rustix::fs::MemfdFlags::CLOEXEC)?;
        io::Write::write_all(&mut File::from(file.try_clone()?), text.as_bytes())?;
        Ok((format!("status {}", text.len()), Some(file)))
    }
}
