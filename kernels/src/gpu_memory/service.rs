//! The request handlers of the GPU memory service.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use kos_types::lock;

use super::ALLOCATIONS_MAX;
use super::checkpoint::{Checkpoint, CheckpointMemory, CheckpointNames, Checkpoints, write_and_seal};
use super::credentials::PeerCredentials;
use super::file::{ClientFile, is_deleted};
use super::mover::{GpuAllocation, GpuDevice, MoverCommand};
use super::packet::{Packet, attachment, read_attachment};
use super::safetensors::aligning_offset;
use super::table::{
    AllocationError, AllocationId, AllocationSpec, AllocationTable, GpuClientId, LocalFileId,
};
use crate::Gpu;
use crate::launch::is_readable;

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
    pub(super) devices: Vec<GpuDevice>,
    pub(super) checkpoints: Checkpoints,
    table: Mutex<AllocationTable<AllocationSlot>>,
    /// The file of each buffer. A buffer is never evicted, so deleting its file must free it.
    buffer_files: Mutex<BTreeMap<LocalFileId, Arc<OwnedFd>>>,
    /// By GPU index, a pidfd of the last job that had the whole GPU. No file is preloaded there while the job runs.
    jobs: Mutex<BTreeMap<usize, OwnedFd>>,
    /// The user who runs the service. Only this user and root may send administrative requests.
    user: u32,
}

fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what.into())
}

fn parse_size(word: &str) -> io::Result<u64> {
    match word.parse() {
        Ok(size) if size > 0 => Ok(size),
        _ => Err(invalid(format!("{word:?} is not a positive number of bytes"))),
    }
}

impl GpuMemoryService {
    /// Creates the service. `bytes` is the most memory that it may use on each GPU.
    pub(super) fn new(gpus: Vec<Gpu>, bytes: u64) -> Self {
        let budgets = gpus.iter().map(|gpu| if gpu.mem_bytes > 0 { bytes.min(gpu.mem_bytes) } else { bytes });
        let table = Mutex::new(AllocationTable::new(budgets, ALLOCATIONS_MAX));
        let devices = gpus.into_iter().map(GpuDevice::new).collect();
        Self {
            devices,
            checkpoints: Checkpoints::default(),
            table,
            buffer_files: Mutex::default(),
            jobs: Mutex::default(),
            user: rustix::process::geteuid().as_raw(),
        }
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
        let done = || Ok(("done".to_owned(), None));
        match words[..] {
            ["take", gpu] => self.take(client, self.gpu(gpu)?, &ClientFile::validate(file()?, false)?, 0),
            ["take", gpu, "again"] => self.take_again(client, self.gpu(gpu)?, file()?),
            ["take", gpu, "aligned"] => self.take_aligned(client, self.gpu(gpu)?, file()?),
            ["create", gpu, bytes] => {
                let size = parse_size(bytes)?;
                self.create(client, self.gpu(gpu)?, file()?, size)
            }
            ["give", gpu, bytes] => {
                let size = parse_size(bytes)?;
                self.give(client, self.gpu(gpu)?, file()?, file()?, size)?;
                done()
            }
            ["status"] => self.status(client),
            ["checkpoints"] => Ok((self.checkpoints.pending().to_string(), None)),
            [command @ ("drain" | "undrain"), gpu] => {
                self.check_admin(client)?;
                let gpu = self.gpu(gpu)?;
                self.with_table(|table| table.drain(gpu, command == "drain"));
                self.devices[gpu].stop_helper();
                done()
            }
            ["vacate", gpu] => {
                self.check_admin(client)?;
                self.vacate(self.gpu(gpu)?, &serde_json::from_str::<Vec<_>>(&read_attachment(file()?)?)?);
                done()
            }
            ["reserve", gpu] => {
                self.check_admin(client)?;
                lock(&self.jobs).insert(self.gpu(gpu)?, file()?);
                done()
            }
            _ => Err(invalid(format!("{text:?} is not a valid request"))),
        }
    }

    /// Returns the index of the GPU that `name` identifies, either by UUID or as the N in `/dev/nvidia<N>`.
    fn gpu(&self, name: &str) -> io::Result<usize> {
        let is_it = |device: &GpuDevice| device.gpu.uuid == name || device.gpu.minor.to_string() == name;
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

    /// Requires the client to be the file's owner or root, because a buffer is writable and is not copied.
    fn check_owner(client: GpuClient, client_file: &ClientFile) -> io::Result<()> {
        if client.user != 0 && client.user != client_file.owner {
            return Err(invalid(
                "only the file's owner and root may access its GPU memory until it is sealed",
            ));
        }
        Ok(())
    }

    /// Validates a file that is to receive the contents of a client's memory.
    fn empty_file(client: GpuClient, file: OwnedFd) -> io::Result<ClientFile> {
        let client_file = ClientFile::validate(file, true)?;
        Self::check_owner(client, &client_file)?;
        if client_file.size > 0 || client_file.sealed.is_some() {
            return Err(invalid("the file must be empty and not sealed"));
        }
        Ok(client_file)
    }

    /// Handles a "take" request, which asks for a file's GPU memory. For a sealed (immutable) file, that is a
    /// cached copy of its contents, which starts at `offset`. For any other file, it is the writable buffer from an
    /// earlier "create" request.
    fn take(
        &self,
        client: GpuClient,
        gpu: usize,
        client_file: &ClientFile,
        offset: u64,
    ) -> io::Result<GpuResponse> {
        if client_file.sealed.is_some() {
            return self.sealed_memory(client, gpu, client_file, offset);
        }
        let (at, spec) = self.with_table(|table| table.buffer(client_file.id)).ok_or_else(|| {
            invalid("the file is not sealed, so its contents could change; run `kos seal` on it")
        })?;
        Self::check_owner(client, client_file)?;
        if at != gpu {
            return Err(invalid(format!(
                "the file is being written on another GPU, {}",
                self.devices[at].gpu.uuid
            )));
        }
        let gone = || Arc::new(OnceLock::from(Err("the buffer no longer exists".to_owned())));
        self.memory(client.id, gpu, &spec, gone, || Err(io::Error::other("the buffer no longer exists")))
    }

    /// Handles a request that reloads a sealed file. A client sends it if the GPU has lost the earlier copy.
    fn take_again(&self, client: GpuClient, gpu: usize, file: OwnedFd) -> io::Result<GpuResponse> {
        let client_file = ClientFile::validate(file, false)?;
        if client_file.sealed.is_some() {
            let user = client_file.allocation_spec(client.user, None, 0).user;
            self.with_table(|table| table.invalidate_file(client_file.id, gpu, user));
        }
        self.take(client, gpu, &client_file, 0)
    }

    /// Handles a request for a file's GPU memory, with the tensor data aligned. For a safetensors file, this
    /// puts padding before the file's contents. The length of the padding is appended to the response.
    ///
    /// This is separate from the plain "take" request, whose clients expect the file at offset 0.
    fn take_aligned(&self, client: GpuClient, gpu: usize, file: OwnedFd) -> io::Result<GpuResponse> {
        let client_file = ClientFile::validate(file, false)?;
        let offset =
            client_file.sealed.map_or(Ok(0), |version| aligning_offset(&client_file.file, version.size))?;
        let (text, memory) = self.take(client, gpu, &client_file, offset)?;
        Ok((format!("{text} {offset}"), memory))
    }

    /// Returns GPU memory that holds a copy of a sealed file, loading the file if necessary. The copy starts
    /// `offset` bytes into the memory.
    fn sealed_memory(
        &self,
        client: GpuClient,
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
            client.id,
            gpu,
            &AllocationSpec {
                offset,
                ..client_file.allocation_spec(client.user, Some(version), version.size)
            },
            AllocationSlot::default,
            load,
        )
    }

    fn memory(
        &self,
        client: GpuClientId,
        gpu: usize,
        spec: &AllocationSpec,
        slot: impl Fn() -> AllocationSlot,
        make: impl FnOnce() -> io::Result<GpuAllocation>,
    ) -> io::Result<GpuResponse> {
        let (id, slot) = self.with_room(|table| table.acquire((client, gpu), spec, &slot))?;
        let GpuAllocation { memory, bytes, .. } = self.get_or_create(id, &slot, make)?;
        let is = if spec.version.is_some() { "sealed" } else { "open" };
        Ok((format!("memory {bytes} {} {is}", spec.size), Some(memory.try_clone()?)))
    }

    /// Runs `acquire`. If the GPU is full, frees the buffers of deleted files and tries again.
    fn with_room<T>(
        &self,
        acquire: impl Fn(&mut AllocationTable<AllocationSlot>) -> Result<T, AllocationError>,
    ) -> io::Result<T> {
        let acquired = match self.with_table(&acquire) {
            Err(AllocationError::InUse { .. } | AllocationError::TooMany) => {
                self.free_deleted_buffers();
                self.with_table(&acquire)
            }
            acquired => acquired,
        };
        acquired.map_err(|why| invalid(why.to_string()))
    }

    /// Frees each buffer whose file has been deleted, as soon as no client uses the buffer.
    pub(super) fn free_deleted_buffers(&self) {
        let files = lock(&self.buffer_files).clone();
        for (id, file) in files {
            let is_deleted = is_deleted(&file);
            let mut files = lock(&self.buffer_files);
            match self.with_table(|table| table.buffer(id)) {
                Some(_) if !is_deleted => continue,
                Some((gpu, spec)) => self.with_table(|table| table.invalidate_file(id, gpu, spec.user)),
                None => {}
            }
            files.remove(&id);
        }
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
        let client_file = Self::empty_file(client, file)?;
        let spec = client_file.allocation_spec(client.user, None, size);
        let watched = Arc::new(client_file.watch()?);
        let created = self.with_room(|table| match table.buffer(client_file.id) {
            Some(_) => Ok(None),
            None => table.acquire((client.id, gpu), &spec, AllocationSlot::default).map(Some),
        })?;
        let (id, slot) =
            created.ok_or_else(|| invalid("the file already has GPU memory: use a `take` request"))?;
        lock(&self.buffer_files).insert(client_file.id, watched);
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
        file: OwnedFd,
        memory: OwnedFd,
        size: u64,
    ) -> io::Result<()> {
        let client_file = Self::empty_file(client, file)?;
        let device = &self.devices[gpu];
        let memory = device.adopt(memory, size)?;
        let sealed = write_and_seal(client_file, size, |file| device.save(file, &memory, size))?;
        let spec = sealed.allocation_spec(client.user, sealed.sealed, size);
        self.with_table(|table| {
            table.remove_file(sealed.id);
            // Ignore a failure to cache the memory. The file is complete, and can be loaded on its next use.
            _ = table.acquire((client.id, gpu), &spec, || Arc::new(OnceLock::from(Ok(memory))));
        });
        lock(&self.buffer_files).remove(&sealed.id);
        Ok(())
    }

    /// Accepts the request `store GPU|ram SIZE TEMPORARY NAME/`, whose descriptors are an empty file, its directory
    /// and the memory. The slash keeps white space at the end of the name.
    pub(super) fn accept_checkpoint(
        &self,
        client: GpuClient,
        connection: BorrowedFd<'_>,
        Packet { text, files }: Packet,
    ) -> io::Result<Checkpoint<'_>> {
        let words: Vec<_> = text.strip_suffix('/').unwrap_or_default().splitn(5, ' ').collect();
        let (&["store", place, size, temporary, name], Ok([file, dir, memory])) =
            (&words[..], <[_; 3]>::try_from(files))
        else {
            return Err(invalid(format!("{text:?} is not a valid request, or lacks its three descriptors")));
        };
        let size = parse_size(size)?;
        let file = Self::empty_file(client, file)?;
        let memory = if place == "ram" {
            CheckpointMemory::ram(memory)?
        } else {
            let device = &self.devices[self.gpu(place)?];
            CheckpointMemory::Gpu(device, device.adopt(memory, size)?)
        };
        let credentials = PeerCredentials::of(connection)?;
        let names =
            CheckpointNames { dir, temporary: temporary.to_owned(), name: name.to_owned(), credentials };
        self.checkpoints.accept(file, names, memory, size)
    }

    /// Makes room for a job that has the whole GPU. The files at or below the paths in `inputs` stay.
    fn vacate(&self, gpu: usize, inputs: &[PathBuf]) {
        self.devices[gpu].stop_helper();
        let is_input =
            |spec: &AllocationSpec| inputs.iter().any(|input| Path::new(&spec.name).starts_with(input));
        self.with_table(|table| table.vacate(gpu, is_input));
    }

    fn has_job(&self, gpu: usize) -> bool {
        lock(&self.jobs).get(&gpu).is_some_and(|job| !is_readable(job.as_fd()))
    }

    /// Preloads a file that has just been sealed (made immutable). Uses the GPU with the most free memory, unless a
    /// job has that whole GPU. Does nothing if the file is already on a GPU.
    pub(super) fn preload(&self, id: GpuClientId, file: File) -> io::Result<()> {
        let client_file = ClientFile::validate(file.into(), false)?;
        // Skip the file if it has been made writable again or emptied since the request was queued.
        let Some(version) = client_file.sealed.filter(|version| version.size > 0) else { return Ok(()) };
        let client = GpuClient { id, user: client_file.owner };
        let spec = client_file.allocation_spec(client.user, Some(version), version.size);
        let is_free = |gpu| !self.has_job(gpu);
        let gpu = self.with_table(|table| if table.has(&spec) { None } else { table.emptiest(is_free) });
        let Some(gpu) = gpu else { return Ok(()) };
        self.sealed_memory(client, gpu, &client_file, aligning_offset(&client_file.file, version.size)?)?;
        if self.has_job(gpu) {
            // The job started during the load.
            self.disconnect(id);
            self.with_table(|table| table.vacate(gpu, |other| other.file != spec.file));
        }
        Ok(())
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
                allocations.into_iter().filter(|allocation| sees_all || allocation.spec.user == client.user)
            {
                let (bytes, owner, clients) = (allocation.bytes, allocation.spec.user, allocation.clients);
                let _ = writeln!(text, "file {bytes} {owner} {clients} {}", allocation.spec.name);
            }
        }
        Ok((format!("status {}", text.len()), Some(attachment(&text)?)))
    }
}
