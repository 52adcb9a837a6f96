//! Manages backing files for FUSE passthrough. A backing file is a cached copy of a sealed (immutable) file.
//! Once the copy is registered, the kernel reads it without involving the mount process.
//!
//! A file cannot be unsealed while its copy is registered. After a crash, the restarted process must
//! therefore find all registrations, so that it can release them. For that purpose, each backing file has a
//! record in shared memory. The record is written before the file is registered, and removed after the file
//! is unregistered.

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use rustix::io::Errno;

use super::device::Channels;
use super::ioctl;
#[cfg(test)]
use crate::arena::kill;
use crate::arena::{Arena, ArenaSlot, SlotTable};
use crate::kernel_cache::Backing;

/// A flag in a backing file's shared-memory record. It means that the kernel has not returned the file's ID
/// yet.
///
/// After a crash, recovery must search for that ID. The low 32 bits of the record say where to start: they
/// hold an ID that the kernel assigned earlier. This works because the kernel assigns IDs in increasing
/// order.
const PENDING: u64 = 1 << 32;

/// The passthrough backing files of one connection.
#[derive(Debug)]
pub(super) struct BackingFiles {
    slots: SlotTable<1>,
    channels: Weak<Channels>,
    /// A recently assigned backing ID. The kernel assigns IDs in increasing order and wraps around after
    /// 2^31.
    last_id: AtomicU32,
}

/// A registered backing file, which is unregistered when this value is dropped.
struct BackingRegistration {
    id: u32,
    slot: ArenaSlot,
    table: Arc<BackingFiles>,
}

impl Drop for BackingRegistration {
    fn drop(&mut self) {
        #[cfg(test)]
        if !kill::is_alive() {
            return;
        }
        // If the connection is closed, the kernel has already released all backing files.
        let Some(channels) = self.table.channels.upgrade() else { return };
        match ioctl::backing_close(channels.primary().device(), self.id) {
            // Ignore ENOENT: the file is already unregistered. This happens if the previous mount process was
            // killed just after it unregistered the file.
            Ok(()) | Err(Errno::NOENT) => {}
            Err(e) => kos_types::log!("kos-fuse: cannot close the cached copy of a sealed file: {e}"),
        }
        self.table.slots.remove(self.slot);
    }
}

impl BackingFiles {
    pub(super) fn new(arena: &Arc<Arena>, channels: &Arc<Channels>) -> Arc<Self> {
        let last_id = AtomicU32::new(0);
        Arc::new(Self { slots: arena.copies(), channels: Arc::downgrade(channels), last_id })
    }

    fn backing(self: &Arc<Self>, id: u32, slot: ArenaSlot) -> Backing {
        Backing { id, registration: Arc::new(BackingRegistration { id, slot, table: Arc::clone(self) }) }
    }

    /// Registers `copy` as a passthrough backing file.
    ///
    /// # Errors
    /// Fails if the kernel refuses the file or the table of backing files is full.
    pub(super) fn register(self: &Arc<Self>, copy: impl AsFd) -> io::Result<Backing> {
        let channels = self.channels.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let pending = PENDING | u64::from(self.last_id.load(Ordering::Relaxed));
        let slot = self.slots.insert([pending]).ok_or(io::ErrorKind::StorageFull)?;
        let id = ioctl::backing_open(channels.primary().device(), copy)
            .inspect_err(|_| self.slots.remove(slot))?;
        self.last_id.store(id, Ordering::Relaxed);
        self.slots.set(slot, 0, id.into());
        Ok(self.backing(id, slot))
    }

    /// Returns the backing files that the previous process registered, keyed by ID. If a crash interrupted a
    /// registration, that file is unregistered and not returned. Call this before any new registration.
    ///
    /// The argument can be any file. It is registered briefly, only to learn which ID the kernel assigns
    /// next.
    pub(super) fn inherited(self: &Arc<Self>, any: impl AsFd) -> HashMap<u32, Backing> {
        let (pending, known): (Vec<_>, Vec<_>) =
            self.slots.occupied().into_iter().partition(|(_, [word])| word & PENDING != 0);
        let known: HashMap<_, _> =
            known.into_iter().map(|(slot, [id])| (id as u32, self.backing(id as u32, slot))).collect();
        match self.register(any) {
            Ok(next) => {
                let from = pending.iter().map(|(_, [word])| *word as u32).min().unwrap_or(next.id);
                self.unregister_all((from + 1..next.id).filter(|id| !known.contains_key(id)));
                pending.into_iter().for_each(|(slot, _)| self.slots.remove(slot));
            }
            // Passthrough is unavailable and was not in use, so there is nothing to release.
            Err(_) if pending.is_empty() && known.is_empty() => {}
            Err(e) => kos_types::log!("kos-fuse: cached copies of sealed files may stay open: {e}"),
        }
        known
    }

    /// Unregisters `ids`. Errors are ignored, because some IDs may not be registered.
    fn unregister_all(&self, ids: impl Iterator<Item = u32>) {
        let Some(channels) = self.channels.upgrade() else { return };
        for id in ids {
            let _ = ioctl::backing_close(channels.primary().device(), id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use kos_types::lacks_linux;
    use rustix::fs::{MemfdFlags, memfd_create};

    use super::super::handshake;
    use super::*;
    use crate::backend::protocol::{InitConfig, flag};
    use crate::mount::{Detach, attach, detach};
    use crate::tests::live::options;

    /// The first Linux version with FUSE passthrough.
    const PASSTHROUGH_SINCE: (u32, u32) = (6, 9);

    /// Returns an initialized FUSE connection that is already unmounted and serves no requests.
    fn connection() -> Arc<OwnedFd> {
        let dir = tempfile::tempdir().expect("temporary directory");
        let device = attach(&options(dir.path(), 1), 1 << 20).expect("mount: is this root?");
        let flags = flag::INIT_EXT | flag::PASSTHROUGH;
        let wanted = InitConfig { flags, max_write: 4096, max_stack_depth: 1, ..InitConfig::default() };
        assert!(handshake(&device, &wanted).expect("INIT").has(flag::PASSTHROUGH));
        detach(dir.path(), Detach::Forced).expect("unmount");
        Arc::new(device)
    }

    #[test]
    fn unused_backing_files_are_closed_after_any_crash() {
        if lacks_linux(PASSTHROUGH_SINCE) {
            return;
        }
        let device = connection();
        let channels = Arc::new(Channels::new(Arc::clone(&device)));
        let file = memfd_create(c"copy", MemfdFlags::CLOEXEC).expect("memfd");
        for changes in 0.. {
            let arena = Arena::new().expect("arena");
            let killed = BackingFiles::new(&arena, &channels);
            let read = killed.register(&file).expect("one that is read");
            let done = kill::after(changes, || drop(killed.register(&file)));
            kill::after(0, || drop(read.registration));

            let memory = arena.memory().try_clone_to_owned().expect("clone");
            let next = BackingFiles::new(&Arena::adopt(memory).expect("adopt"), &channels);
            let mut inherited = next.inherited(&file);
            let read = inherited.remove(&read.id).expect("the one that is read");
            drop(inherited);
            let new = next.register(&file).expect("register");
            let has: Vec<_> = (1..=new.id).filter(|&id| ioctl::backing_close(&device, id).is_ok()).collect();
            assert_eq!(has, [read.id, new.id], "killed after {changes} changes");
            if done {
                assert!(changes > 4, "killed at every step");
                break;
            }
        }
    }
}
