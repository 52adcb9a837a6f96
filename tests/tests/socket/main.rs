//! Tests of coherence between several mounts of one node.
//!
//! Most tests use two mounts. The first is embedded in the daemon. The second is a client mount: a
//! `mount.kosfs` process that connects through `STATE/kos.sock`, or over TCP if `KOS_REMOTE` is set.
//!
//! Under the default consistency setting, a change on one mount must be visible on the others immediately. To
//! ensure this, a mount may cache or buffer data only while it holds a lease, a permission that the daemon
//! takes back when another mount needs the data.
//!
//! The modules cover file data, names, mappings, locks, caches and sealed (immutable) files, as well as
//! failures of the daemon, a mount or the network.

mod cache_dirs;
mod coherence;
mod crashes;
mod datasets;
mod deferred;
mod fencing;
mod idmap;
mod kernel_cache;
mod lifecycle;
mod linearizability;
mod locks;
mod mapped;
mod mount_cache;
mod names;
mod network;
mod one_kernel;
mod page_cache;
mod passthrough;
mod program;
mod random;
mod ranges;
mod recall;
mod refusals;
mod relaxed;
mod rmtree;
mod round_trips;
mod seal;
mod signals;
mod snapshot_numbers;
mod stale_size;
mod tmpfile;
mod watchdog;

use kos_tests::second_mount;
