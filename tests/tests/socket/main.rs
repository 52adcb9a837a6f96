//! Tests of coherence between several mounts of one node.
//!
//! Most tests compare the daemon's own mount with a `mount.kosfs` process that connects through
//! `STATE/kos.sock`. With `KOS_REMOTE` set, that mount connects over TCP instead. Under the default
//! consistency, a change on one mount must be visible on the others immediately. The modules cover data,
//! names, mappings, locks, caches, seals, and failures of the daemon, a mount or the network.

mod history;
mod inplace;
mod kept;
mod kernel;
mod life;
mod locks;
mod loss;
mod mapped;
mod names;
mod network;
mod random;
mod ranges;
mod recall;
mod refusals;
mod relaxed;
mod seal;
mod shifted;
mod signals;
mod together;
mod unnamed;
mod watchdog;

use kos_tests::second;
