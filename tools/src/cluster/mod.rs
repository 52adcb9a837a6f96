//! The commands that form and change a cluster: `kos init`, `kos join`, `kos drain`, `kos forget` and `kos
//! recover`. A machine is a member exactly if its data directory contains `joined.toml`. `join` owns that
//! file and starts the processes of a member.

pub(crate) mod address;
pub(crate) mod drain;
pub(crate) mod failure_timeout;
pub(crate) mod finalize;
pub(crate) mod forget;
pub(crate) mod init;
pub(crate) mod join;
pub(crate) mod rack;
pub(crate) mod recover;
pub(crate) mod rejoin;
pub(crate) mod take_over;
