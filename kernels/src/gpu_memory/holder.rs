//! The request handlers of the GPU memory service.

use std::fmt::Write as _;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, OnceLock};

use kos_types::lock;

use super::COPIES_MAX;
use super::file::{Region, seal};
use super::mover::{Device, Memory, Order};
use super::packet::Packet;
use super::table::{ClientId, CopyId, Table, Wanted};
use crate::Gpu;

/// The prefix of every GPU UUID.
const UUID: &str = "GPU-";

/// A lazily initialized GPU allocation. The first client that needs it creates it, and concurrent clients
/// wait for the result.
type Slot = Arc<OnceLock<Result<Memory, String>>>;

/// A client connection and the user ID of its peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Client {
    pub(super) id: ClientId,
    pub(super) user: u32,
}

/// A response: one line of text and an optional file descriptor.
pub(super) type Answer = (String, Option<OwnedFd>);

/// The state of the GPU memory service: the node's GPUs and their allocations.
pub(super) struct Holder {
    devices: Vec<Arc<Device>>,
    table: Mutex<Table<Slot>>,
    /// The user who runs the service. Only this user and root may send administrative requests.
    user: u32,
}

fn wrong(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what.into())
}

impl Holder {
    /// Creates a service that uses at most `bytes` of each GPU's memory.
    pub(super) fn new(gpus: Vec<Gpu>, bytes: u64) -> Self {
        let budgets = gpus.iter().map(|gpu| if gpu.mem_bytes > 0 { bytes.min(gpu.mem_bytes) } else { bytes });
        let table = Mutex::new(Table::new(budgets, COPIES_MAX));
        let devices = gpus.into_iter().map(Device::new).collect();
        Self { devices, table, user: rustix::process::geteuid().as_raw() }
    }

    /// Runs `act` with the table locked. Evicted memory is freed after unlocking, because that can be slow.
    fn decide<T>(&self, act: impl FnOnce(&mut Table<Slot>) -> T) -> T {
        let (answer, gone) = {
            let mut table = lock(&self.table);
            (act(&mut table), table.gone())
        };
        drop(gone);
        answer
    }

    pub(super) fn leave(&self, client: ClientId) {
        self.decide(|table| table.leave(client));
    }

    /// Parses and executes one request.
    pub(super) fn answer(&self, client: Client, Packet { text, files }: Packet) -> io::Result<Answer> {
        let words: Vec<_> = text.split(' ').collect();
        let mut files = files.into_iter();
        let mut file = || files.next().ok_or_else(|| wrong("the request lacks a file descriptor"));
        let size = |word: &str| match word.parse() {
            Ok(size) if size > 0 => Ok(size),
            _ => Err(wrong(format!("{word:?} is not a positive number of bytes"))),
        };
        match words[..] {
            ["take", gpu] => self.take(client, self.gpu(gpu)?, file()?, false),
            ["take", gpu, "again"] => self.take(client, self.gpu(gpu)?, file()?, true),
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
            [order @ ("drain" | "undrain"), gpu] => {
                self.check_order(client)?;
                let gpu = self.gpu(gpu)?;
                self.decide(|table| table.drain(gpu, order == "drain"));
                Ok(("done".to_owned(), None))
            }
            _ => Err(wrong(format!("{text:?} is not a valid request"))),
        }
    }

    /// Returns the index of the GPU that `name` identifies, either by UUID or as the N in `/dev/nvidia<N>`.
    fn gpu(&self, name: &str) -> io::Result<usize> {
        let is_it = |device: &Arc<Device>| device.gpu.uuid == name || device.gpu.minor.to_string() == name;
        match self.devices.iter().position(is_it) {
            Some(at) => Ok(at),
            // The driver may not report a GPU's UUID before its first use. If there is only one GPU, accept
            // any UUID for it.
            None if name.starts_with(UUID)
                && self.devices.len() == 1
                && !self.devices[0].gpu.uuid.starts_with(UUID) =>
            {
                Ok(0)
            }
            None => Err(wrong(format!("there is no GPU {name:?} here"))),
        }
    }

    /// Checks that the client may send administrative requests, which requires root or the service's own
    /// user.
    pub(super) fn check_order(&self, client: Client) -> io::Result<()> {
        if client.user == 0 || client.user == self.user {
            Ok(())
        } else {
            Err(wrong("only the node may send this request"))
        }
    }

    /// Validates a client's file, and requires the client to be its owner or root. Read permission is not
    /// enough, because any process that receives the GPU memory can write to it.
    fn region(client: Client, file: OwnedFd, writes: bool) -> io::Result<Region> {
        let region = Region::of(file, writes)?;
        if client.user != 0 && client.user != region.owner {
            return Err(wrong("only the file's owner and root may access its GPU memory"));
        }
        Ok(region)
    }

    /// Returns the GPU memory of a sealed file, or the writable buffer of an unsealed file. A client sets
    /// `again` to force a reload if the GPU has lost the memory that it received earlier.
    fn take(&self, client: Client, gpu: usize, file: OwnedFd, again: bool) -> io::Result<Answer> {
        let region = Self::region(client, file, false)?;
        if region.sealed.is_some() {
            if again {
                self.decide(|table| table.lost(region.id, gpu));
            }
            return self.copy(client.id, gpu, &region);
        }
        let (at, wanted) = self.decide(|table| table.buffer(region.id)).ok_or_else(|| {
            wrong("the file is not sealed, so its contents could change; run `kos seal` on it")
        })?;
        if at != gpu {
            return Err(wrong(format!(
                "the file is being written on another GPU, {}",
                self.devices[at].gpu.uuid
            )));
        }
        let gone = || {
            Arc::new(OnceLock::from(Err("the buffer was evicted to make room for other files".to_owned())))
        };
        self.memory((client.id, gpu), &wanted, gone, || Err(io::Error::other("the buffer no longer exists")))
    }

    /// Returns GPU memory with the contents of a sealed file, loading the file if necessary.
    fn copy(&self, client: ClientId, gpu: usize, region: &Region) -> io::Result<Answer> {
        let version = region.sealed.ok_or_else(|| wrong("the file is no longer sealed"))?;
        if version.size == 0 {
            return Err(wrong("the file is empty"));
        }
        let load = || {
            let memory = self.devices[gpu].make(&Order::Load(&region.file, version.size))?;
            // The file may have been unsealed and modified while it was loading.
            if region.again()?.sealed == Some(version) {
                Ok(memory)
            } else {
                Err(io::Error::other("the file changed while it was being loaded; try again"))
            }
        };
        self.memory((client, gpu), &region.wanted(Some(version), version.size), Slot::default, load)
    }

    fn memory(
        &self,
        place: (ClientId, usize),
        wanted: &Wanted,
        slot: impl FnOnce() -> Slot,
        make: impl FnOnce() -> io::Result<Memory>,
    ) -> io::Result<Answer> {
        let (id, slot) =
            self.decide(|table| table.take(place, wanted, slot)).map_err(|why| wrong(why.to_string()))?;
        let Memory { memory, bytes, .. } = self.made(id, &slot, make)?;
        let is = if wanted.version.is_some() { "sealed" } else { "open" };
        Ok((format!("memory {bytes} {} {is}", wanted.size), Some(memory.try_clone()?)))
    }

    /// Returns the memory in a slot, calling `make` if this client is the first to need it.
    fn made<'a>(
        &self,
        id: CopyId,
        slot: &'a Slot,
        make: impl FnOnce() -> io::Result<Memory>,
    ) -> io::Result<&'a Memory> {
        slot.get_or_init(|| make().map_err(|e| e.to_string())).as_ref().map_err(|why| {
            // Remove the failed entry, so that the next request retries.
            self.decide(|table| table.remove(id));
            io::Error::other(why.clone())
        })
    }

    /// Allocates a writable GPU buffer for an empty file. The file stays empty until a "give" request saves
    /// the buffer.
    fn create(&self, client: Client, gpu: usize, file: OwnedFd, size: u64) -> io::Result<Answer> {
        let region = Self::region(client, file, true)?;
        if region.size > 0 || region.sealed.is_some() {
            return Err(wrong("the file must be empty and not sealed"));
        }
        let wanted = region.wanted(None, size);
        let taken = self.decide(|table| match table.buffer(region.id) {
            Some(_) => Err(wrong("the file already has GPU memory: use a `take` request")),
            None => {
                table.take((client.id, gpu), &wanted, Slot::default).map_err(|why| wrong(why.to_string()))
            }
        });
        let (id, slot) = taken?;
        let Memory { memory, bytes, .. } =
            self.made(id, &slot, || self.devices[gpu].make(&Order::Make(size)))?;
        Ok((format!("memory {bytes} {size} open"), Some(memory.try_clone()?)))
    }

    /// Writes a client's GPU memory to an empty file and seals the file. The memory then serves as the file's
    /// cached contents.
    fn give(
        &self,
        client: Client,
        gpu: usize,
        (file, memory): (OwnedFd, OwnedFd),
        size: u64,
    ) -> io::Result<()> {
        let region = Self::region(client, file, true)?;
        if region.size > 0 || region.sealed.is_some() {
            return Err(wrong("the file must be empty and not sealed"));
        }
        let (reader, id) = (region.reader()?, region.id);
        let memory = self.devices[gpu].save(&region.file, memory, size)?;
        // Close the writable descriptor, because a file cannot be sealed while it is open for writing.
        drop(region);
        let region = seal(reader, id.device)?;
        let version = region.sealed.filter(|version| version.size == size);
        let version =
            version.ok_or_else(|| io::Error::other("another process wrote to the file in the meantime"))?;
        let wanted = region.wanted(Some(version), size);
        self.decide(|table| {
            table.remove_file(id);
            // Ignore a failure to cache the memory. The file is complete, and can be loaded on its next use.
            _ = table.take((client.id, gpu), &wanted, || Arc::new(OnceLock::from(Ok(memory))));
        });
        Ok(())
    }

    /// Preloads a newly sealed file onto the GPU with the most free memory, unless it is already resident.
    pub(super) fn load(&self, client: ClientId, file: File) -> io::Result<()> {
        let region = Region::of(file.into(), false)?;
        // The file may have been unsealed or emptied since the request was queued.
        let Some(version) = region.sealed.filter(|version| version.size > 0) else { return Ok(()) };
        let wanted = region.wanted(Some(version), version.size);
        let gpu = self.decide(|table| if table.has(&wanted) { None } else { table.emptiest() });
        gpu.map_or(Ok(()), |gpu| self.copy(client, gpu, &region).map(drop))
    }

    /// Reports each GPU's usage and resident files. The report is returned in a memfd, because it may exceed
    /// the packet size. Ordinary users see only their own files.
    fn status(&self, client: Client) -> io::Result<Answer> {
        let sees_all = self.check_order(client).is_ok();
        let mut text = String::new();
        for (at, device) in self.devices.iter().enumerate() {
            let (usage, pieces) = self.decide(|table| (table.usage(at), table.pieces(at)));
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
            for piece in pieces.into_iter().filter(|piece| sees_all || piece.what.owner == client.user) {
                let (bytes, owner, clients) = (piece.bytes, piece.what.owner, piece.clients);
                let _ = writeln!(text, "file {bytes} {owner} {clients} {}", piece.what.name);
            }
        }
        let file = rustix::fs::memfd_create("status", rustix::fs::MemfdFlags::CLOEXEC)?;
        io::Write::write_all(&mut File::from(file.try_clone()?), text.as_bytes())?;
        Ok((format!("status {}", text.len()), Some(file)))
    }
}
