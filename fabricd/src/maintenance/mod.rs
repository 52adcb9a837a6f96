//! The background work of a node: a thread each.

pub(crate) mod backups;
pub(crate) mod balance;
pub(crate) mod compaction;
pub(crate) mod copying;
pub(crate) mod destage;
pub(crate) mod disks;
pub(crate) mod garbage;
pub(crate) mod hung_disks;
pub(crate) mod near;
pub(crate) mod nodes;
pub(crate) mod rebuild;
pub(crate) mod scrub;
pub(crate) mod sealed_copier;
pub(crate) mod set_aside;
pub(crate) mod snapshots;
pub(crate) mod spill;
