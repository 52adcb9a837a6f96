//! Tests of coherence between several mounts of one node.
//!
//! Most tests compare the daemon's own mount with a `mount.kosfs` process that connects through
//! `STATE/kos.sock`. With `KOS_REMOTE` set, that mount connects over TCP instead. Under the default
//! consistency, a change on one mount must be visible on the others immediately. The modules cover data,
//! names, mappings, locks, caches, seals, and failures of the daemon, a mount or the network.

mod coherence;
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
mod passthrough;
mod random;
mod ranges;
mod recall;
mod refusals;
mod relaxed;
mod seal;
mod signals;
mod tmpfile;
mod watchdog;

use kos_tests::second_mount;
