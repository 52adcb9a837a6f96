//! Stores a client's memory as a file in the background. The client may exit as soon as its request is accepted.
//!
//! The client creates an empty temporary file. The service fills, syncs and seals that file, and then renames it,
//! so that the final name never refers to an incomplete file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::sync::{Condvar, Mutex, PoisonError};

use kos_types::{ignore_not_found, lock};
use rustix::fs::{AtFlags, fcntl_get_seals, fsync, renameat, statat, unlinkat};

use super::credentials::PeerCredentials;
use super::file::{ClientFile, local_file_id, seal};
use super::mover::{GpuAllocation, GpuDevice};
use super::table::LocalFileId;

/// The prefix of a temporary file's name. A client that could create such a file may write to the directory, even if
/// its sandbox has restrictions that the service cannot see.
const TEMPORARY_PREFIX: &str = ".kos-save-";
/// The size of the writes that store a checkpoint from RAM.
const WRITE_BYTES: usize = 8 << 20;

/// The memory that holds a checkpoint's contents.
pub(super) enum CheckpointMemory<'a> {
    Gpu(&'a GpuDevice, GpuAllocation),
    Ram(File),
}

impl CheckpointMemory<'_> {
    /// Accepts only shared memory, because reading a file of another filesystem could block forever.
    pub(super) fn ram(memory: OwnedFd) -> io::Result<Self> {
        fcntl_get_seals(&memory).map_err(|_| io::Error::other("the memory must be a memfd"))?;
        Ok(Self::Ram(memory.into()))
    }

    fn write_to(self, file: &File, size: u64) -> io::Result<()> {
        match self {
            Self::Gpu(device, allocation) => device.save(file, &allocation, size),
            Self::Ram(memory) => {
                let mut buffer = vec![0; WRITE_BYTES];
                for at in (0..size).step_by(WRITE_BYTES) {
                    let part = &mut buffer[..(size - at).min(WRITE_BYTES as u64) as usize];
                    memory.read_exact_at(part, at)?;
                    file.write_all_at(part, at)?;
                }
                file.sync_all()
            }
        }
    }
}

/// The directory and the two names of a checkpoint's file.
pub(super) struct CheckpointNames {
    pub(super) dir: OwnedFd,
    pub(super) temporary: String,
    pub(super) name: String,
    pub(super) credentials: PeerCredentials,
}

impl CheckpointNames {
    /// Checks that the temporary name refers to `file`, and returns the directory's ID.
    fn check(&self, file: LocalFileId) -> io::Result<LocalFileId> {
        let dir = local_file_id(&self.dir)?;
        let is_valid = dir.device == file.device
            && self.temporary.starts_with(TEMPORARY_PREFIX)
            && !self.temporary.contains('/')
            && !self.name.contains('/')
            && self
                .credentials
                .run(|| Ok(statat(&self.dir, &self.temporary, AtFlags::SYMLINK_NOFOLLOW)?))?
                .st_ino
                == file.ino;
        if !is_valid {
            return Err(io::Error::other(format!(
                "the file must be in the given directory, and its name must begin with {TEMPORARY_PREFIX}"
            )));
        }
        Ok(dir)
    }
}

/// The checkpoints that have been accepted, but have not ended.
#[derive(Default)]
pub(super) struct Checkpoints {
    state: Mutex<PendingCheckpoints>,
    ended: Condvar,
}

#[derive(Default)]
struct PendingCheckpoints {
    /// The directory and final name of each checkpoint, by the order of acceptance. Each has a client connection,
    /// whose number is limited.
    targets: BTreeMap<u64, (LocalFileId, String)>,
    last: u64,
    is_closed: bool,
}

/// An accepted checkpoint. It counts as pending until it is dropped.
pub(super) struct Checkpoint<'a> {
    ticket: Ticket<'a>,
    file: ClientFile,
    names: CheckpointNames,
    memory: CheckpointMemory<'a>,
    size: u64,
}

struct Ticket<'a> {
    all: &'a Checkpoints,
    number: u64,
}

impl Checkpoints {
    pub(super) fn accept<'a>(
        &'a self,
        file: ClientFile,
        names: CheckpointNames,
        memory: CheckpointMemory<'a>,
        size: u64,
    ) -> io::Result<Checkpoint<'a>> {
        let dir = names.check(file.id)?;
        let mut state = lock(&self.state);
        if state.is_closed {
            return Err(io::Error::other("kosfs is stopping on this machine"));
        }
        state.last += 1;
        let number = state.last;
        state.targets.insert(number, (dir, names.name.clone()));
        Ok(Checkpoint { ticket: Ticket { all: self, number }, file, names, memory, size })
    }

    pub(super) fn pending(&self) -> usize {
        lock(&self.state).targets.len()
    }

    /// Refuses new checkpoints, and waits for the pending ones.
    pub(super) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.wait_while(|state| !state.targets.is_empty());
    }

    fn wait_while(&self, condition: impl FnMut(&mut PendingCheckpoints) -> bool) {
        drop(self.ended.wait_while(lock(&self.state), condition).unwrap_or_else(PoisonError::into_inner));
    }
}

impl Ticket<'_> {
    /// Waits for the earlier checkpoints with the same name, so that an older one never replaces a newer one.
    fn wait_for_turn(&self) {
        self.all.wait_while(|state| {
            state.targets.range(..self.number).any(|(_, target)| *target == state.targets[&self.number])
        });
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        lock(&self.all.state).targets.remove(&self.number);
        self.all.ended.notify_all();
    }
}

impl Checkpoint<'_> {
    /// Stores the checkpoint. A failure is also logged, because the client may have exited.
    pub(super) fn store(self) -> io::Result<()> {
        let Self { ticket, file, names, memory, size } = self;
        let CheckpointNames { dir, temporary, name, credentials } = &names;
        let user = file.owner;
        let stored = write_and_seal(file, size, |file| memory.write_to(file, size)).and_then(|_| {
            ticket.wait_for_turn();
            credentials.run(|| Ok(renameat(dir, temporary, dir, name)?))
        });
        let Err(failure) = stored else { return Ok(fsync(dir)?) };
        kos_types::log!(
            "kos-kernels: GPU memory: cannot store the checkpoint {name:?} of user {user}: {failure}"
        );
        if let Err(e) = credentials
            .run(|| ignore_not_found(unlinkat(dir, temporary, AtFlags::empty()).map_err(io::Error::from)))
        {
            kos_types::log!("kos-kernels: GPU memory: cannot delete the temporary file {temporary:?}: {e}");
        }
        Err(failure)
    }
}

/// Fills an empty file with `write`, seals it, and returns it with its new attributes.
pub(super) fn write_and_seal(
    file: ClientFile,
    size: u64,
    write: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<ClientFile> {
    let reader = file.reader()?;
    let device = file.id.device;
    write(&file.file)?;
    // A file cannot be sealed while it is open for writing.
    drop(file);
    let sealed = seal(reader, device)?;
    if sealed.sealed.is_none_or(|version| version.size != size) {
        return Err(io::Error::other("another process wrote to the file in the meantime"));
    }
    Ok(sealed)
}
