//! What programs and the node ask of the holder, and what they are answered.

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

/// How those of GPUs begin.
const UUID: &str = "GPU-";

/// Memory, once somebody has made it: the first who needs it does, and others wait for that.
type Slot = Arc<OnceLock<Result<Memory, String>>>;

/// Who asks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Client {
    pub(super) id: ClientId,
    pub(super) user: u32,
}

/// A line, and the descriptor beside it.
pub(super) type Answer = (String, Option<OwnedFd>);

/// All GPU memory that a node holds.
pub(super) struct Holder {
    devices: Vec<Arc<Device>>,
    table: Mutex<Table<Slot>>,
    /// Who started it, and may order what concerns all.
    user: u32,
}

fn wrong(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what.into())
}

impl Holder {
    /// With so many bytes of each GPU.
    pub(super) fn new(gpus: Vec<Gpu>, bytes: u64) -> Self {
        let budgets = gpus.iter().map(|gpu| if gpu.mem_bytes > 0 { bytes.min(gpu.mem_bytes) } else { bytes });
        let table = Mutex::new(Table::new(budgets, COPIES_MAX));
        let devices = gpus.into_iter().map(Device::new).collect();
        Self { devices, table, user: rustix::process::geteuid().as_raw() }
    }

    /// What made way is closed once others may go on.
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

    /// Do what a line says.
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

    /// By its uuid, or N of `/dev/nvidia<N>`.
    fn gpu(&self, name: &str) -> io::Result<usize> {
        let is_it = |device: &Arc<Device>| device.gpu.uuid == name || device.gpu.minor.to_string() == name;
        match self.devices.iter().position(is_it) {
            Some(at) => Ok(at),
            // The driver does not tell its uuid before somebody has used it.
            None if name.starts_with(UUID)
                && self.devices.len() == 1
                && !self.devices[0].gpu.uuid.starts_with(UUID) =>
            {
                Ok(0)
            }
            None => Err(wrong(format!("there is no GPU {name:?} here"))),
        }
    }

    /// Whether this concerns the whole node, and who asks is the node.
    pub(super) fn check_order(&self, client: Client) -> io::Result<()> {
        if client.user == 0 || client.user == self.user {
            Ok(())
        } else {
            Err(wrong("only the node may send this request"))
        }
    }

    /// Who gets memory may write it, whatever is his to read.
    fn region(client: Client, file: OwnedFd, writes: bool) -> io::Result<Region> {
        let region = Region::of(file, writes)?;
        if client.user != 0 && client.user != region.owner {
            return Err(wrong("only the file's owner and root may access its GPU memory"));
        }
        Ok(region)
    }

    /// `again` when what was given before cannot be used: the GPU has lost it.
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

    /// Memory with the bytes of a sealed file, which is loaded if need be.
    fn copy(&self, client: ClientId, gpu: usize, region: &Region) -> io::Result<Answer> {
        let version = region.sealed.ok_or_else(|| wrong("the file is no longer sealed"))?;
        if version.size == 0 {
            return Err(wrong("the file is empty"));
        }
        let load = || {
            let memory = self.devices[gpu].make(&Order::Load(&region.file, version.size))?;
            // Somebody may have taken its seal off meanwhile.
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

    /// What is in a slot, by whoever comes first.
    fn made<'a>(
        &self,
        id: CopyId,
        slot: &'a Slot,
        make: impl FnOnce() -> io::Result<Memory>,
    ) -> io::Result<&'a Memory> {
        slot.get_or_init(|| make().map_err(|e| e.to_string())).as_ref().map_err(|why| {
            // The next one tries again.
            self.decide(|table| table.remove(id));
            io::Error::other(why.clone())
        })
    }

    /// New memory for a file that is empty until it is given.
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

    /// Write memory to a new file, and seal that. The memory is its copy from then on.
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
        // Nothing that is open for writing is sealed.
        drop(region);
        let region = seal(reader, id.device)?;
        let version = region.sealed.filter(|version| version.size == size);
        let version =
            version.ok_or_else(|| io::Error::other("another process wrote to the file in the meantime"))?;
        let wanted = region.wanted(Some(version), size);
        self.decide(|table| {
            table.remove_file(id);
            // The file is whole. Without room for its copy that is loaded when somebody takes it.
            _ = table.take((client.id, gpu), &wanted, || Arc::new(OnceLock::from(Ok(memory))));
        });
        Ok(())
    }

    /// Load a file that was just sealed, if no GPU has it.
    pub(super) fn load(&self, client: ClientId, file: File) -> io::Result<()> {
        let region = Region::of(file.into(), false)?;
        // It may have been unsealed, or emptied and removed.
        let Some(version) = region.sealed.filter(|version| version.size > 0) else { return Ok(()) };
        let wanted = region.wanted(Some(version), version.size);
        let gpu = self.decide(|table| if table.has(&wanted) { None } else { table.emptiest() });
        gpu.map_or(Ok(()), |gpu| self.copy(client, gpu, &region).map(drop))
    }

    /// A text of any length, in a file: for each GPU how it is used, and what lies there. Users are told of their own files alone.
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
