//! Mounts of a second process, through STATE/kos.sock.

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
