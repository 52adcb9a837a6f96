//! Copies of sealed files that are registered with the kernel, which reads them in place. Each has a slot in the arena
//! from before it is registered until after the kernel has released it. So the next process finds all copies of a
//! killed one, and a file stays sealed as long as the kernel has its copy.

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
use crate::arena::{Arena, Slot, Slots};
use crate::kernel_cache::Backing;

/// Of a slot whose copy has no number yet. The rest of the word is a number that the kernel gave out before.
const ASKED: u64 = 1 << 32;

/// All of a connection.
#[derive(Debug)]
pub(super) struct Copies {
    slots: Slots<1>,
    channels: Weak<Channels>,
    /// A number that the kernel gave out lately. It counts them up and begins again after 2^31 copies.
    given: AtomicU32,
}

/// One of them. The kernel is told to forget it when the last clone goes.
struct Copy {
    id: u32,
    slot: Slot,
    all: Arc<Copies>,
}

impl Drop for Copy {
    fn drop(&mut self) {
        #[cfg(test)]
        if !kill::is_alive() {
            return;
        }
        // With the connection they all go.
        let Some(channels) = self.all.channels.upgrade() else { return };
        match ioctl::backing_close(channels.first().device(), self.id) {
            // Forgotten already where an earlier process was killed just then.
            Ok(()) | Err(Errno::NOENT) => {}
            Err(e) => kos_types::log!("kos-fuse: cannot close the cached copy of a sealed file: {e}"),
        }
        self.all.slots.put_back(self.slot);
    }
}

impl Copies {
    pub(super) fn new(arena: &Arc<Arena>, channels: &Arc<Channels>) -> Arc<Self> {
        let given = AtomicU32::new(0);
        Arc::new(Self { slots: arena.copies(), channels: Arc::downgrade(channels), given })
    }

    fn known(self: &Arc<Self>, id: u32, slot: Slot) -> Backing {
        Backing { id, held: Arc::new(Copy { id, slot, all: Arc::clone(self) }) }
    }

    /// Register a copy.
    ///
    /// # Errors
    /// The kernel's, and when there are too many.
    pub(super) fn register(self: &Arc<Self>, copy: impl AsFd) -> io::Result<Backing> {
        let channels = self.channels.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let asked = ASKED | u64::from(self.given.load(Ordering::Relaxed));
        let slot = self.slots.take([asked]).ok_or(io::ErrorKind::StorageFull)?;
        let id = ioctl::backing_open(channels.first().device(), copy)
            .inspect_err(|_| self.slots.put_back(slot))?;
        self.given.store(id, Ordering::Relaxed);
        self.slots.set(slot, 0, id.into());
        Ok(self.known(id, slot))
    }

    /// The copies that an earlier process registered, by the kernel's numbers: those that are dropped are released.
    /// Called before any other is registered. `any` is a file that may be registered for a moment.
    pub(super) fn left(self: &Arc<Self>, any: impl AsFd) -> HashMap<u32, Backing> {
        let (asked, known): (Vec<_>, Vec<_>) =
            self.slots.taken().into_iter().partition(|(_, [word])| word & ASKED != 0);
        let known: HashMap<_, _> =
            known.into_iter().map(|(slot, [id])| (id as u32, self.known(id as u32, slot))).collect();
        match self.register(any) {
            Ok(next) => {
                let from = asked.iter().map(|(_, [word])| *word as u32).min().unwrap_or(next.id);
                self.forget((from + 1..next.id).filter(|id| !known.contains_key(id)));
                asked.into_iter().for_each(|(slot, _)| self.slots.put_back(slot));
            }
            // It takes no copies, and has none.
            Err(_) if asked.is_empty() && known.is_empty() => {}
            Err(e) => kos_types::log!("kos-fuse: cached copies of sealed files may stay open: {e}"),
        }
        known
    }

    /// It may have any of these, or none.
    fn forget(&self, ids: impl Iterator<Item = u32>) {
        let Some(channels) = self.channels.upgrade() else { return };
        for id in ids {
            let _ = ioctl::backing_close(channels.first().device(), id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use kos_types::lacks_linux;
    use rustix::fs::{MemfdFlags, memfd_create};

    use super::super::shake_hands;
    use super::*;
    use crate::mount::{Detach, attach, detach};
    use crate::session::protocol::{Wanted, flag};
    use crate::tests::live::options;

    /// The first that reads other files in place of a mount's.
    const IN_PLACE: (u32, u32) = (6, 9);

    /// To the kernel, that serves nothing and is in no tree.
    fn connection() -> Arc<OwnedFd> {
        let dir = tempfile::tempdir().expect("temporary directory");
        let device = attach(&options(dir.path(), 1), 1 << 20).expect("mount: is this root?");
        let flags = flag::INIT_EXT | flag::PASSTHROUGH;
        let wanted = Wanted { flags, max_write: 4096, max_stack_depth: 1, ..Wanted::default() };
        assert!(shake_hands(&device, &wanted).expect("INIT").has(flag::PASSTHROUGH));
        detach(dir.path(), Detach::Forced).expect("unmount");
        Arc::new(device)
    }

    #[test]
    fn wherever_a_process_is_killed_the_next_one_closes_what_nobody_reads() {
        if lacks_linux(IN_PLACE) {
            return;
        }
        let device = connection();
        let channels = Arc::new(Channels::new(Arc::clone(&device)));
        let file = memfd_create(c"copy", MemfdFlags::CLOEXEC).expect("memfd");
        for changes in 0.. {
            let arena = Arena::new().expect("arena");
            let killed = Copies::new(&arena, &channels);
            let read = killed.register(&file).expect("one that is read");
            let done = kill::after(changes, || drop(killed.register(&file)));
            kill::after(0, || drop(read.held));

            let memory = arena.memory().try_clone_to_owned().expect("clone");
            let next = Copies::new(&Arena::adopt(memory).expect("adopt"), &channels);
            let mut left = next.left(&file);
            let read = left.remove(&read.id).expect("the one that is read");
            drop(left);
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
