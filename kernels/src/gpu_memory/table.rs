//! Tracks GPU allocations and the clients that use them, and decides which allocations to evict. This module
//! performs no I/O and never blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The granularity of GPU allocations.
pub(super) const UNIT_BYTES: u64 = 2 << 20;

/// Identifies a file on this machine by its device and inode number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileId {
    pub(super) device: (u32, u32),
    pub(super) ino: u64,
}

/// Identifies the contents of a sealed file. If either field differs, the contents may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) size: u64,
    /// The file's ctime, in seconds and nanoseconds.
    pub(super) changed: (i64, u32),
}

/// Identifies a client connection. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClientId(pub(super) u64);

/// Identifies a GPU allocation. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CopyId(u64);

/// Describes the file contents that a GPU allocation holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Wanted {
    pub(super) file: FileId,
    /// The version of a sealed file, or `None` for a writable buffer.
    pub(super) version: Option<Version>,
    pub(super) size: u64,
    /// The user ID of the file's owner. Like `name`, it is used only for status reports.
    pub(super) owner: u32,
    pub(super) name: String,
}

/// The reason why GPU memory cannot be allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refused {
    /// The GPU has been drained and accepts no allocations.
    Drained,
    /// The file is larger than the whole GPU memory tier.
    TooLarge { wanted: u64, budget: u64 },
    /// Too little memory can be evicted, because clients are using the other allocations.
    InUse { wanted: u64, free: u64 },
    /// The limit on the number of allocations has been reached, and none can be evicted.
    TooMany,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |bytes: u64| bytes >> 20;
        match *self {
            Self::Drained => {
                f.write_str("this GPU is drained; write undrain-gpu to the node's ctl file to use it again")
            }
            Self::TooLarge { wanted, budget } => {
                write!(
                    f,
                    "the file needs {} MiB, but the GPU memory tier has only {} MiB: enlarge it with `kos \
                     up --tier-gpu`",
                    mib(wanted),
                    mib(budget)
                )
            }
            Self::InUse { wanted, free } => {
                let (wanted, free) = (mib(wanted), mib(free));
                write!(
                    f,
                    "the file needs {wanted} MiB, but only {free} MiB of the GPU memory tier is not in use by programs"
                )
            }
            Self::TooMany => {
                f.write_str("the limit on files in GPU memory has been reached, and all of them are in use")
            }
        }
    }
}

struct Gpu {
    budget: u64,
    used: u64,
    is_drained: bool,
}

/// One allocation in the table. `M` is a handle to its memory, which may still be loading.
struct Copy<M> {
    gpu: usize,
    what: Wanted,
    memory: M,
    /// The number of client connections that are using the allocation.
    clients: usize,
    /// The logical time of the last use, for LRU eviction.
    used: u64,
}

impl<M> Copy<M> {
    /// Returns the size that counts against the GPU's budget.
    const fn bytes(&self) -> u64 {
        whole(self.what.size)
    }
}

/// Rounds `size` up to the allocation granularity.
pub(super) const fn whole(size: u64) -> u64 {
    size.div_ceil(UNIT_BYTES).saturating_mul(UNIT_BYTES)
}

/// The budget and usage of one GPU, in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) budget: u64,
    pub(super) used: u64,
    pub(super) is_drained: bool,
}

/// One allocation in a status report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) what: Wanted,
    pub(super) bytes: u64,
    pub(super) clients: usize,
}

/// All GPU allocations of the service, and the clients that use them.
pub(super) struct Table<M> {
    gpus: Vec<Gpu>,
    copies: BTreeMap<CopyId, Copy<M>>,
    /// The current allocation for each file and GPU index. Stale allocations that clients still use are not
    /// listed here.
    newest: BTreeMap<(FileId, usize), CopyId>,
    clients: BTreeMap<ClientId, BTreeSet<CopyId>>,
    copies_max: usize,
    /// The last value of the counter that provides both allocation IDs and LRU timestamps.
    last: u64,
    gone: Vec<M>,
}

impl<M: Clone> Table<M> {
    /// Creates an empty table, with one budget in bytes per GPU.
    pub(super) fn new(budgets: impl Iterator<Item = u64>, copies_max: usize) -> Self {
        let gpus = budgets.map(|budget| Gpu { budget, used: 0, is_drained: false }).collect();
        let (copies, newest, clients) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { gpus, copies, newest, clients, copies_max, last: 0, gone: Vec::new() }
    }

    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Returns a file's allocation on a GPU, and marks it as used by the client. On a miss, evicts idle
    /// allocations as needed and calls `make` for the new handle.
    pub(super) fn take(
        &mut self,
        (client, gpu): (ClientId, usize),
        wanted: &Wanted,
        make: impl FnOnce() -> M,
    ) -> Result<(CopyId, M), Refused> {
        if self.gpus[gpu].is_drained {
            return Err(Refused::Drained);
        }
        let found = self.newest.get(&(wanted.file, gpu)).copied();
        let same = found.filter(|id| self.copies[id].what.version == wanted.version);
        let id = match same {
            Some(id) => id,
            None => {
                // Any existing allocation holds another version of the file, so invalidate it.
                found.into_iter().for_each(|id| self.forget(id));
                self.make_room(gpu, whole(wanted.size))?;
                self.add(gpu, wanted.clone(), make())
            }
        };
        let used = self.next();
        let is_new = self.clients.entry(client).or_default().insert(id);
        let copy = self.copies.get_mut(&id).expect("the allocation was found or added above");
        copy.used = used;
        copy.clients += usize::from(is_new);
        Ok((id, copy.memory.clone()))
    }

    /// Returns the GPU index and description of a file's writable buffer, if it has one.
    pub(super) fn buffer(&self, file: FileId) -> Option<(usize, Wanted)> {
        let mut found = self.newest.range((file, 0)..=(file, usize::MAX));
        let (&(_, gpu), id) = found.find(|(_, id)| self.copies[id].what.version.is_none())?;
        Some((gpu, self.copies[id].what.clone()))
    }

    /// Returns whether this version of the file is resident on any GPU.
    pub(super) fn has(&self, wanted: &Wanted) -> bool {
        let found = self.newest.range((wanted.file, 0)..=(wanted.file, usize::MAX));
        found.into_iter().any(|(_, id)| self.copies[id].what.version == wanted.version)
    }

    /// Returns the GPU with the most free memory, or `None` if all GPUs are drained.
    pub(super) fn emptiest(&self) -> Option<usize> {
        let open = self.gpus.iter().enumerate().filter(|(_, gpu)| !gpu.is_drained);
        open.max_by_key(|(at, gpu)| (gpu.budget.saturating_sub(gpu.used), usize::MAX - at)).map(|(at, _)| at)
    }

    fn add(&mut self, gpu: usize, what: Wanted, memory: M) -> CopyId {
        let id = CopyId(self.next());
        self.gpus[gpu].used += whole(what.size);
        self.newest.insert((what.file, gpu), id);
        self.copies.insert(id, Copy { gpu, what, memory, clients: 0, used: id.0 });
        id
    }

    /// Evicts idle allocations until `bytes` bytes and one table entry are free. Evicts nothing if that
    /// cannot be achieved.
    fn make_room(&mut self, gpu: usize, bytes: u64) -> Result<(), Refused> {
        let Gpu { budget, used, .. } = self.gpus[gpu];
        if bytes > budget {
            return Err(Refused::TooLarge { wanted: bytes, budget });
        }
        let is_full = self.copies.len() >= self.copies_max;
        let mut free = budget.saturating_sub(used);
        if free >= bytes && !is_full {
            return Ok(());
        }
        let idle = self.copies.iter().filter(|(_, copy)| copy.gpu == gpu && copy.clients == 0);
        // Evict sealed files before writable buffers, because a buffer's contents cannot be reloaded.
        let mut idle: Vec<_> =
            idle.map(|(&id, copy)| ((copy.what.version.is_none(), copy.used), id, copy.bytes())).collect();
        let most = free + idle.iter().map(|(_, _, bytes)| bytes).sum::<u64>();
        if most < bytes {
            return Err(Refused::InUse { wanted: bytes, free: most });
        }
        if is_full && idle.is_empty() {
            return Err(Refused::TooMany);
        }
        idle.sort_unstable();
        for (_, id, bytes_freed) in idle {
            self.remove(id);
            free += bytes_freed;
            if free >= bytes && self.copies.len() < self.copies_max {
                break;
            }
        }
        Ok(())
    }

    /// Invalidates a file's allocation on a GPU, because the GPU has lost its contents.
    pub(super) fn lost(&mut self, file: FileId, gpu: usize) {
        if let Some(&id) = self.newest.get(&(file, gpu)) {
            self.forget(id);
        }
    }

    /// Stops handing out an allocation. It is removed as soon as no client uses it.
    fn forget(&mut self, id: CopyId) {
        let Some(copy) = self.copies.get(&id) else { return };
        let (key, is_idle) = ((copy.what.file, copy.gpu), copy.clients == 0);
        if self.newest.get(&key) == Some(&id) {
            self.newest.remove(&key);
        }
        if is_idle {
            self.remove(id);
        }
    }

    /// Removes an allocation immediately, even if it is in use. Existing mappings in clients remain valid.
    pub(super) fn remove(&mut self, id: CopyId) {
        let Some(copy) = self.copies.remove(&id) else { return };
        let key = (copy.what.file, copy.gpu);
        if self.newest.get(&key) == Some(&id) {
            self.newest.remove(&key);
        }
        self.gpus[copy.gpu].used -= copy.bytes();
        self.gone.push(copy.memory);
    }

    /// Removes a file's current allocations from all GPUs.
    pub(super) fn remove_file(&mut self, file: FileId) {
        let all: Vec<_> = self.newest.range((file, 0)..=(file, usize::MAX)).map(|(_, &id)| id).collect();
        all.into_iter().for_each(|id| self.remove(id));
    }

    /// Releases a disconnected client's allocations, so that they can be evicted.
    pub(super) fn leave(&mut self, client: ClientId) {
        for id in self.clients.remove(&client).unwrap_or_default() {
            let Some(copy) = self.copies.get_mut(&id) else { continue };
            copy.clients -= 1;
            let is_newest = self.newest.get(&(copy.what.file, copy.gpu)) == Some(&id);
            if copy.clients == 0 && !is_newest {
                self.remove(id);
            }
        }
    }

    /// If `drains` is true, removes all allocations from a GPU and rejects new ones. Otherwise makes the GPU
    /// usable again.
    pub(super) fn drain(&mut self, gpu: usize, drains: bool) {
        self.gpus[gpu].is_drained = drains;
        if drains {
            let all: Vec<_> =
                self.copies.iter().filter(|(_, copy)| copy.gpu == gpu).map(|(&id, _)| id).collect();
            all.into_iter().for_each(|id| self.remove(id));
        }
    }

    /// Returns the memory handles removed since the last call. The caller should drop them without holding a
    /// lock, because that can be slow.
    pub(super) fn gone(&mut self) -> Vec<M> {
        std::mem::take(&mut self.gone)
    }

    pub(super) fn usage(&self, gpu: usize) -> Usage {
        let Gpu { budget, used, is_drained } = self.gpus[gpu];
        Usage { budget, used, is_drained }
    }

    /// Lists the allocations on a GPU, largest first.
    pub(super) fn pieces(&self, gpu: usize) -> Vec<Piece> {
        let here = self.copies.values().filter(|copy| copy.gpu == gpu);
        let piece =
            |copy: &Copy<M>| Piece { what: copy.what.clone(), bytes: copy.bytes(), clients: copy.clients };
        let mut pieces: Vec<_> = here.map(piece).collect();
        pieces.sort_by(|one, other| (other.bytes, &one.what.name).cmp(&(one.bytes, &other.what.name)));
        pieces
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GPU: usize = 0;

    /// Creates a table for two GPUs with a budget of `units` allocation units each. Integers stand in for
    /// memory handles.
    fn table(units: u64) -> Table<u64> {
        Table::new([units * UNIT_BYTES; 2].into_iter(), 100)
    }

    fn wanted(ino: u64, units: u64) -> Wanted {
        let size = units * UNIT_BYTES - 1;
        let version = Some(Version { size, changed: (1, 2) });
        Wanted { file: FileId { device: (0, 9), ino }, version, size, owner: 7, name: ino.to_string() }
    }

    /// Acquires an allocation on the first GPU for the client with the ID `program`.
    fn take(table: &mut Table<u64>, program: u64, wanted: &Wanted) -> Result<u64, Refused> {
        let ino = wanted.file.ino;
        table.take((ClientId(program), GPU), wanted, || ino).map(|(_, memory)| memory)
    }

    #[test]
    fn what_was_used_least_lately_makes_way_and_nothing_that_a_program_has() {
        let mut table = table(3);
        for file in [1, 2, 3] {
            assert_eq!(take(&mut table, file, &wanted(file, 1)), Ok(file));
        }
        let refused = Refused::InUse { wanted: UNIT_BYTES, free: 0 };
        assert_eq!(take(&mut table, 9, &wanted(4, 1)), Err(refused));
        // A second client starts using file 1.
        assert_eq!(take(&mut table, 8, &wanted(1, 1)), Ok(1));
        (1..=3).for_each(|program| table.leave(ClientId(program)));
        assert_eq!(take(&mut table, 9, &wanted(4, 1)), Ok(4));
        assert_eq!(table.gone(), [2], "the oldest idle allocation is evicted");
        let refused = Refused::InUse { wanted: 2 * UNIT_BYTES, free: UNIT_BYTES };
        assert_eq!(take(&mut table, 9, &wanted(5, 2)), Err(refused));
        assert!(table.gone().is_empty(), "a failed request evicts nothing");
        let refused = Refused::TooLarge { wanted: 4 * UNIT_BYTES, budget: 3 * UNIT_BYTES };
        assert_eq!(take(&mut table, 9, &wanted(6, 4)), Err(refused));
    }

    #[test]
    fn a_program_that_takes_a_file_twice_has_it_once() {
        let mut table = table(1);
        for _ in 0..2 {
            assert_eq!(take(&mut table, 1, &wanted(1, 1)), Ok(1));
        }
        table.leave(ClientId(1));
        table.leave(ClientId(1));
        assert_eq!(take(&mut table, 1, &wanted(2, 1)), Ok(2));
        assert_eq!(table.gone(), [1]);
    }

    #[test]
    fn a_file_that_changed_is_loaded_again_and_the_old_bytes_stay_with_who_has_them() {
        let mut table = table(2);
        let old = wanted(1, 1);
        let new = Wanted { version: Some(Version { size: old.size, changed: (1, 3) }), ..old.clone() };
        assert_eq!(take(&mut table, 1, &old), Ok(1));
        assert!(table.has(&old) && !table.has(&new));
        let (id, memory) = table.take((ClientId(2), GPU), &new, || 10).expect("room");
        assert_eq!((memory, table.gone(), table.usage(GPU).used), (10, vec![], 2 * UNIT_BYTES));
        table.leave(ClientId(1));
        assert_eq!((table.gone(), table.usage(GPU).used), (vec![1], UNIT_BYTES), "stale version is freed");
        // Simulate a failed load.
        table.remove(id);
        table.leave(ClientId(2));
        assert_eq!((table.gone(), table.usage(GPU).used), (vec![10], 0));
    }

    #[test]
    fn buffers_make_way_after_all_copies() {
        let mut table = table(2);
        let buffer = Wanted { version: None, ..wanted(1, 1) };
        take(&mut table, 1, &buffer).and_then(|_| take(&mut table, 1, &wanted(2, 1))).expect("room");
        assert_eq!(table.buffer(buffer.file), Some((GPU, buffer.clone())));
        assert_eq!(table.buffer(wanted(2, 1).file), None);
        table.leave(ClientId(1));
        take(&mut table, 2, &wanted(3, 1)).expect("room");
        assert_eq!(table.gone(), [2]);
        take(&mut table, 2, &wanted(4, 1)).expect("room");
        assert_eq!((table.gone(), table.buffer(buffer.file)), (vec![1], None));
    }

    #[test]
    fn a_gpu_is_let_go_whoever_uses_it() {
        let mut table = table(2);
        assert_eq!(take(&mut table, 1, &wanted(1, 1)), Ok(1));
        assert_eq!(table.emptiest(), Some(1));
        table.drain(GPU, true);
        assert_eq!((table.gone(), take(&mut table, 1, &wanted(1, 1))), (vec![1], Err(Refused::Drained)));
        table.drain(1, true);
        assert_eq!(table.emptiest(), None);
        table.drain(GPU, false);
        assert_eq!(take(&mut table, 1, &wanted(1, 1)), Ok(1));
        table.leave(ClientId(1));
        assert_eq!(table.pieces(GPU)[0].clients, 0);
    }

    #[test]
    fn there_are_only_so_many() {
        let mut table = Table::new([u64::MAX].into_iter(), 3);
        for file in 1..=3 {
            assert_eq!(take(&mut table, file, &wanted(file, 1)), Ok(file));
        }
        assert_eq!(take(&mut table, 4, &wanted(4, 1)), Err(Refused::TooMany));
        table.leave(ClientId(2));
        assert_eq!((take(&mut table, 4, &wanted(4, 1)), table.gone()), (Ok(4), vec![2]));
    }

    /// Under random operations, the accounted usage must equal the sum of the allocations, and no allocation
    /// in use may be evicted.
    #[test]
    fn sums_hold_in_any_order() {
        let (mut table, mut state) = (table(8), 1_u64);
        let mut below = |most: u64| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % most
        };
        let mut has: BTreeSet<(u64, u64)> = BTreeSet::new();
        for _ in 0..20_000 {
            let (program, file) = (below(5), below(20));
            if below(4) == 0 {
                table.leave(ClientId(program));
                has.retain(|(own, _)| *own != program);
            } else if take(&mut table, program, &wanted(file, 1 + file % 3)).is_ok() {
                has.insert((program, file));
            }
            let gone = table.gone();
            assert!(has.iter().all(|(_, file)| !gone.contains(file)), "{gone:?} of {has:?}");
            let pieces = table.pieces(GPU);
            let sum: u64 = pieces.iter().map(|piece| piece.bytes).sum();
            assert!(sum == table.usage(GPU).used && sum <= 8 * UNIT_BYTES);
            assert_eq!(pieces.iter().map(|piece| piece.clients).sum::<usize>(), has.len());
        }
    }
}
