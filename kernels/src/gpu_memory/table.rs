//! Tracks GPU allocations and the clients that use them, and decides which allocations to evict. This module
//! performs no I/O and never blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The granularity of GPU allocations.
pub(super) const UNIT_BYTES: u64 = 2 << 20;

/// Identifies a file on this machine by its device and inode number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LocalFileId {
    pub(super) device: (u32, u32),
    pub(super) ino: u64,
}

/// Identifies the contents of a sealed (immutable) file. If either field changes, the file may have been
/// unsealed and rewritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SealedVersion {
    pub(super) size: u64,
    /// The file's ctime, in seconds and nanoseconds.
    pub(super) changed: (i64, u32),
}

/// Identifies a client connection. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GpuClientId(pub(super) u64);

/// Identifies a GPU allocation. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AllocationId(u64);

/// Describes the file contents that a GPU allocation holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AllocationSpec {
    pub(super) file: LocalFileId,
    /// The version of a sealed file, or `None` for a writable buffer.
    pub(super) version: Option<SealedVersion>,
    pub(super) size: u64,
    /// The position of the file's first byte in the allocation.
    pub(super) offset: u64,
    /// The only user besides root who receives the allocation.
    pub(super) user: u32,
    /// The file's path when the allocation was made.
    pub(super) name: String,
}

/// A file, a GPU index, the file's offset in the allocation, and a user.
type AllocationKey = (LocalFileId, usize, u64, u32);

impl AllocationSpec {
    const fn key(&self, gpu: usize) -> AllocationKey {
        (self.file, gpu, self.offset, self.user)
    }

    const fn bytes(&self) -> u64 {
        allocation_size(self.size.saturating_add(self.offset))
    }
}

/// The reason why GPU memory cannot be allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AllocationError {
    /// The GPU has been drained and accepts no allocations.
    Drained,
    /// The file is larger than all of the memory that the service may use on this GPU.
    TooLarge { wanted: u64, budget: u64 },
    /// Too little memory can be evicted, because the other allocations are in use or are buffers.
    InUse { wanted: u64, free: u64 },
    /// The limit on the number of allocations has been reached, and none can be evicted.
    TooMany,
}

impl fmt::Display for AllocationError {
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
                    "the file needs {wanted} MiB, but only {free} MiB of the GPU memory tier is not in use by \
                     programs or by unsealed buffers; seal or delete the buffers that you no longer write"
                )
            }
            Self::TooMany => {
                f.write_str("the limit on files in GPU memory has been reached, and all of them are in use")
            }
        }
    }
}

struct GpuBudget {
    budget: u64,
    used: u64,
    is_drained: bool,
}

/// One allocation in the table. `M` is a handle to its memory, which may still be loading.
struct AllocationEntry<M> {
    gpu: usize,
    spec: AllocationSpec,
    memory: M,
    /// The number of client connections that are using the allocation.
    clients: usize,
    /// The logical time of the last use, for LRU eviction.
    last_used: u64,
}

impl<M> AllocationEntry<M> {
    /// Only a sealed file can be evicted, because a buffer's contents exist nowhere else.
    const fn is_evictable(&self) -> bool {
        self.clients == 0 && self.spec.version.is_some()
    }

    /// Returns the size that counts against the GPU's budget.
    const fn bytes(&self) -> u64 {
        self.spec.bytes()
    }
}

/// Rounds `size` up to the allocation granularity.
pub(super) const fn allocation_size(size: u64) -> u64 {
    size.div_ceil(UNIT_BYTES).saturating_mul(UNIT_BYTES)
}

/// The budget and usage of one GPU, in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GpuTierUsage {
    pub(super) budget: u64,
    pub(super) used: u64,
    pub(super) is_drained: bool,
}

/// One allocation in a status report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AllocationInfo {
    pub(super) spec: AllocationSpec,
    pub(super) bytes: u64,
    pub(super) clients: usize,
}

/// All GPU allocations of the service, and the clients that use them.
pub(super) struct AllocationTable<M> {
    gpus: Vec<GpuBudget>,
    allocations: BTreeMap<AllocationId, AllocationEntry<M>>,
    /// Maps a file, GPU, offset and user to the up-to-date allocation, which new requests receive. An outdated
    /// allocation is removed from this map. It stays in the `allocations` field as long as clients use it.
    current: BTreeMap<AllocationKey, AllocationId>,
    clients: BTreeMap<GpuClientId, BTreeSet<AllocationId>>,
    allocations_max: usize,
    /// The last value of the counter that provides both allocation IDs and LRU timestamps.
    last: u64,
    removed: Vec<M>,
}

impl<M: Clone> AllocationTable<M> {
    /// Creates an empty table, with one budget in bytes per GPU.
    pub(super) fn new(budgets: impl Iterator<Item = u64>, allocations_max: usize) -> Self {
        let gpus = budgets.map(|budget| GpuBudget { budget, used: 0, is_drained: false }).collect();
        let (allocations, newest, clients) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { gpus, allocations, current: newest, clients, allocations_max, last: 0, removed: Vec::new() }
    }

    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Returns a file's allocation on a GPU, and marks it as used by the client. If there is no such
    /// allocation, this first evicts idle allocations to make room. It then calls `make` to create the new
    /// memory handle.
    pub(super) fn acquire(
        &mut self,
        (client, gpu): (GpuClientId, usize),
        wanted: &AllocationSpec,
        make: impl FnOnce() -> M,
    ) -> Result<(AllocationId, M), AllocationError> {
        if self.gpus[gpu].is_drained {
            return Err(AllocationError::Drained);
        }
        let found = self.current.get(&wanted.key(gpu)).copied();
        let same = found.filter(|id| self.allocations[id].spec.version == wanted.version);
        let id = match same {
            Some(id) => id,
            None => {
                // Invalidate the other versions of the file on this GPU, whatever their offset.
                let on_gpu = self.current_of(wanted.file).filter(|(key, _)| key.1 == gpu).map(|(_, &id)| id);
                let stale: Vec<_> =
                    on_gpu.filter(|id| self.allocations[id].spec.version != wanted.version).collect();
                stale.into_iter().for_each(|id| self.invalidate(id));
                self.evict(gpu, wanted.bytes())?;
                self.add(gpu, wanted.clone(), make())
            }
        };
        let used = self.next();
        let is_new = self.clients.entry(client).or_default().insert(id);
        let entry = self.allocations.get_mut(&id).expect("the allocation was found or added above");
        entry.last_used = used;
        entry.clients += usize::from(is_new);
        Ok((id, entry.memory.clone()))
    }

    fn current_of(&self, file: LocalFileId) -> impl Iterator<Item = (&AllocationKey, &AllocationId)> {
        self.current.range((file, 0, 0, 0)..=(file, usize::MAX, u64::MAX, u32::MAX))
    }

    /// Returns the GPU index and description of a file's writable buffer, if it has one.
    pub(super) fn buffer(&self, file: LocalFileId) -> Option<(usize, AllocationSpec)> {
        let mut found = self.current_of(file);
        let (&(_, gpu, ..), id) = found.find(|(_, id)| self.allocations[id].spec.version.is_none())?;
        Some((gpu, self.allocations[id].spec.clone()))
    }

    /// Returns whether this version of the file is resident on any GPU.
    pub(super) fn has(&self, wanted: &AllocationSpec) -> bool {
        let found = self.current_of(wanted.file);
        found.into_iter().any(|(_, id)| self.allocations[id].spec.version == wanted.version)
    }

    /// Returns the GPU with the most free memory among those that are allowed and not drained.
    pub(super) fn emptiest(&self, is_allowed: impl Fn(usize) -> bool) -> Option<usize> {
        let open = self.gpus.iter().enumerate().filter(|(at, gpu)| !gpu.is_drained && is_allowed(*at));
        open.max_by_key(|(at, gpu)| (gpu.budget.saturating_sub(gpu.used), usize::MAX - at)).map(|(at, _)| at)
    }

    fn add(&mut self, gpu: usize, spec: AllocationSpec, memory: M) -> AllocationId {
        let id = AllocationId(self.next());
        self.gpus[gpu].used += spec.bytes();
        self.current.insert(spec.key(gpu), id);
        self.allocations.insert(id, AllocationEntry { gpu, spec, memory, clients: 0, last_used: id.0 });
        id
    }

    /// Makes room for one new allocation of the given size by evicting sealed files that no client is using.
    /// The new allocation needs both GPU memory and a table entry. Evicts nothing if enough room cannot be
    /// made.
    fn evict(&mut self, gpu: usize, bytes: u64) -> Result<(), AllocationError> {
        let GpuBudget { budget, used, .. } = self.gpus[gpu];
        if bytes > budget {
            return Err(AllocationError::TooLarge { wanted: bytes, budget });
        }
        let is_full = self.allocations.len() >= self.allocations_max;
        let mut free = budget.saturating_sub(used);
        if free >= bytes && !is_full {
            return Ok(());
        }
        let idle = self.allocations.iter().filter(|(_, entry)| entry.gpu == gpu && entry.is_evictable());
        let mut idle: Vec<_> = idle.map(|(&id, entry)| (entry.last_used, id, entry.bytes())).collect();
        let most = free + idle.iter().map(|(_, _, bytes)| bytes).sum::<u64>();
        if most < bytes {
            return Err(AllocationError::InUse { wanted: bytes, free: most });
        }
        if is_full && idle.is_empty() {
            return Err(AllocationError::TooMany);
        }
        idle.sort_unstable();
        for (_, id, bytes_freed) in idle {
            self.remove(id);
            free += bytes_freed;
            if free >= bytes && self.allocations.len() < self.allocations_max {
                break;
            }
        }
        Ok(())
    }

    /// Evicts the sealed files on a GPU that no client is using, except those that `keeps` selects.
    pub(super) fn vacate(&mut self, gpu: usize, keeps: impl Fn(&AllocationSpec) -> bool) {
        let idle = self.allocations.iter().filter(|(_, entry)| entry.gpu == gpu && entry.is_evictable());
        let leaving: Vec<_> = idle.filter(|(_, entry)| !keeps(&entry.spec)).map(|(&id, _)| id).collect();
        leaving.into_iter().for_each(|id| self.remove(id));
    }

    /// Invalidates one user's allocations for a file on a GPU.
    pub(super) fn invalidate_file(&mut self, file: LocalFileId, gpu: usize, user: u32) {
        let lost: Vec<_> = self
            .current_of(file)
            .filter(|(key, _)| key.1 == gpu && key.3 == user)
            .map(|(_, &id)| id)
            .collect();
        lost.into_iter().for_each(|id| self.invalidate(id));
    }

    /// Stops handing out an allocation. It is removed as soon as no client uses it.
    fn invalidate(&mut self, id: AllocationId) {
        let Some(entry) = self.allocations.get(&id) else { return };
        let (key, is_idle) = (entry.spec.key(entry.gpu), entry.clients == 0);
        if self.current.get(&key) == Some(&id) {
            self.current.remove(&key);
        }
        if is_idle {
            self.remove(id);
        }
    }

    /// Removes an allocation immediately, even if it is in use. Existing mappings in clients remain valid.
    pub(super) fn remove(&mut self, id: AllocationId) {
        let Some(entry) = self.allocations.remove(&id) else { return };
        let key = entry.spec.key(entry.gpu);
        if self.current.get(&key) == Some(&id) {
            self.current.remove(&key);
        }
        self.gpus[entry.gpu].used -= entry.bytes();
        self.removed.push(entry.memory);
    }

    /// Removes a file's current allocations from all GPUs.
    pub(super) fn remove_file(&mut self, file: LocalFileId) {
        let all: Vec<_> = self.current_of(file).map(|(_, &id)| id).collect();
        all.into_iter().for_each(|id| self.remove(id));
    }

    /// Releases a disconnected client's allocations, so that they can be evicted.
    pub(super) fn disconnect(&mut self, client: GpuClientId) {
        for id in self.clients.remove(&client).unwrap_or_default() {
            let Some(entry) = self.allocations.get_mut(&id) else { continue };
            entry.clients -= 1;
            let is_newest = self.current.get(&entry.spec.key(entry.gpu)) == Some(&id);
            if entry.clients == 0 && !is_newest {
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
                self.allocations.iter().filter(|(_, entry)| entry.gpu == gpu).map(|(&id, _)| id).collect();
            all.into_iter().for_each(|id| self.remove(id));
        }
    }

    /// Returns the memory handles that were removed since the last call. Dropping them can be slow, so the
    /// caller should release its locks first.
    pub(super) fn removed(&mut self) -> Vec<M> {
        std::mem::take(&mut self.removed)
    }

    pub(super) fn usage(&self, gpu: usize) -> GpuTierUsage {
        let GpuBudget { budget, used, is_drained } = self.gpus[gpu];
        GpuTierUsage { budget, used, is_drained }
    }

    /// Lists the allocations on a GPU, largest first.
    pub(super) fn list(&self, gpu: usize) -> Vec<AllocationInfo> {
        let on_gpu = self.allocations.values().filter(|entry| entry.gpu == gpu);
        let info = |entry: &AllocationEntry<M>| AllocationInfo {
            spec: entry.spec.clone(),
            bytes: entry.bytes(),
            clients: entry.clients,
        };
        let mut infos: Vec<_> = on_gpu.map(info).collect();
        infos.sort_by(|one, other| (other.bytes, &one.spec.name).cmp(&(one.bytes, &other.spec.name)));
        infos
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GPU: usize = 0;

    /// Creates a table for two GPUs with a budget of `units` allocation units each. Integers stand in for
    /// memory handles.
    fn table(units: u64) -> AllocationTable<u64> {
        AllocationTable::new([units * UNIT_BYTES; 2].into_iter(), 100)
    }

    fn wanted(ino: u64, units: u64) -> AllocationSpec {
        let size = units * UNIT_BYTES - 1;
        let version = Some(SealedVersion { size, changed: (1, 2) });
        AllocationSpec {
            offset: 0,
            file: LocalFileId { device: (0, 9), ino },
            version,
            size,
            user: 7,
            name: ino.to_string(),
        }
    }

    /// Acquires an allocation on the first GPU for the client with the ID `program`.
    fn acquire(
        table: &mut AllocationTable<u64>,
        program: u64,
        wanted: &AllocationSpec,
    ) -> Result<u64, AllocationError> {
        let ino = wanted.file.ino;
        table.acquire((GpuClientId(program), GPU), wanted, || ino).map(|(_, memory)| memory)
    }

    #[test]
    fn eviction_is_lru_and_skips_allocations_in_use() {
        let mut table = table(3);
        for file in [1, 2, 3] {
            assert_eq!(acquire(&mut table, file, &wanted(file, 1)), Ok(file));
        }
        let refused = AllocationError::InUse { wanted: UNIT_BYTES, free: 0 };
        assert_eq!(acquire(&mut table, 9, &wanted(4, 1)), Err(refused));
        // Client 8 also starts using file 1, which protects that file from eviction after clients 1 to 3
        // disconnect.
        assert_eq!(acquire(&mut table, 8, &wanted(1, 1)), Ok(1));
        (1..=3).for_each(|program| table.disconnect(GpuClientId(program)));
        assert_eq!(acquire(&mut table, 9, &wanted(4, 1)), Ok(4));
        assert_eq!(table.removed(), [2], "the oldest idle allocation is evicted");
        let refused = AllocationError::InUse { wanted: 2 * UNIT_BYTES, free: UNIT_BYTES };
        assert_eq!(acquire(&mut table, 9, &wanted(5, 2)), Err(refused));
        assert!(table.removed().is_empty(), "a failed request evicts nothing");
        let refused = AllocationError::TooLarge { wanted: 4 * UNIT_BYTES, budget: 3 * UNIT_BYTES };
        assert_eq!(acquire(&mut table, 9, &wanted(6, 4)), Err(refused));
    }

    #[test]
    fn repeated_acquire_counts_client_once() {
        let mut table = table(1);
        for _ in 0..2 {
            assert_eq!(acquire(&mut table, 1, &wanted(1, 1)), Ok(1));
        }
        table.disconnect(GpuClientId(1));
        table.disconnect(GpuClientId(1));
        assert_eq!(acquire(&mut table, 1, &wanted(2, 1)), Ok(2));
        assert_eq!(table.removed(), [1]);
    }

    #[test]
    fn changed_file_reloads_while_old_version_stays_in_use() {
        let mut table = table(2);
        let old = wanted(1, 1);
        let new = AllocationSpec {
            version: Some(SealedVersion { size: old.size, changed: (1, 3) }),
            ..old.clone()
        };
        assert_eq!(acquire(&mut table, 1, &old), Ok(1));
        assert!(table.has(&old) && !table.has(&new));
        let (id, memory) = table.acquire((GpuClientId(2), GPU), &new, || 10).expect("room");
        assert_eq!((memory, table.removed(), table.usage(GPU).used), (10, vec![], 2 * UNIT_BYTES));
        table.disconnect(GpuClientId(1));
        assert_eq!((table.removed(), table.usage(GPU).used), (vec![1], UNIT_BYTES), "stale version is freed");
        // Simulate a failed load.
        table.remove(id);
        table.disconnect(GpuClientId(2));
        assert_eq!((table.removed(), table.usage(GPU).used), (vec![10], 0));
    }

    #[test]
    fn buffers_are_never_evicted() {
        let mut table = table(2);
        let buffer = AllocationSpec { version: None, ..wanted(1, 1) };
        acquire(&mut table, 1, &buffer).and_then(|_| acquire(&mut table, 1, &wanted(2, 1))).expect("room");
        assert_eq!(table.buffer(buffer.file), Some((GPU, buffer.clone())));
        assert_eq!(table.buffer(wanted(2, 1).file), None);
        table.disconnect(GpuClientId(1));
        acquire(&mut table, 2, &wanted(3, 1)).expect("room");
        assert_eq!(table.removed(), [2]);
        let refused = AllocationError::InUse { wanted: UNIT_BYTES, free: 0 };
        assert_eq!(acquire(&mut table, 2, &wanted(4, 1)), Err(refused));
        table.vacate(GPU, |_| false);
        assert_eq!((table.removed(), table.buffer(buffer.file)), (vec![], Some((GPU, buffer))));
    }

    #[test]
    fn vacating_keeps_files_that_are_named_or_in_use() {
        let mut table = table(3);
        for file in [1, 2, 3] {
            assert_eq!(acquire(&mut table, file, &wanted(file, 1)), Ok(file));
        }
        (2..=3).for_each(|program| table.disconnect(GpuClientId(program)));
        table.vacate(GPU, |spec| spec.name == "2");
        assert_eq!(table.removed(), [3]);
    }

    #[test]
    fn drain_removes_allocations_in_use() {
        let mut table = table(2);
        assert_eq!(acquire(&mut table, 1, &wanted(1, 1)), Ok(1));
        assert_eq!(table.emptiest(|_| true), Some(1));
        table.drain(GPU, true);
        assert_eq!(
            (table.removed(), acquire(&mut table, 1, &wanted(1, 1))),
            (vec![1], Err(AllocationError::Drained))
        );
        table.drain(1, true);
        assert_eq!(table.emptiest(|_| true), None);
        table.drain(GPU, false);
        assert_eq!(acquire(&mut table, 1, &wanted(1, 1)), Ok(1));
        table.disconnect(GpuClientId(1));
        assert_eq!(table.list(GPU)[0].clients, 0);
    }

    #[test]
    fn allocation_count_is_limited() {
        let mut table = AllocationTable::new([u64::MAX].into_iter(), 3);
        for file in 1..=3 {
            assert_eq!(acquire(&mut table, file, &wanted(file, 1)), Ok(file));
        }
        assert_eq!(acquire(&mut table, 4, &wanted(4, 1)), Err(AllocationError::TooMany));
        table.disconnect(GpuClientId(2));
        assert_eq!((acquire(&mut table, 4, &wanted(4, 1)), table.removed()), (Ok(4), vec![2]));
    }

    /// Under random operations, the accounted usage must equal the sum of the allocations, and no allocation
    /// in use may be evicted.
    #[test]
    fn accounting_holds_under_random_operations() {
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
                table.disconnect(GpuClientId(program));
                has.retain(|(own, _)| *own != program);
            } else if acquire(&mut table, program, &wanted(file, 1 + file % 3)).is_ok() {
                has.insert((program, file));
            }
            let removed = table.removed();
            assert!(has.iter().all(|(_, file)| !removed.contains(file)), "{removed:?} of {has:?}");
            let infos = table.list(GPU);
            let sum: u64 = infos.iter().map(|info| info.bytes).sum();
            assert!(sum == table.usage(GPU).used && sum <= 8 * UNIT_BYTES);
            assert_eq!(infos.iter().map(|info| info.clients).sum::<usize>(), has.len());
        }
    }
}
