//! The commands that change a cluster's membership: `kos init`, `kos token`, `kos join`, `kos drain` and `kos forget`. The module
//! `take_over` turns a running node into a member without unmounting.

pub(crate) mod audit;
pub(crate) mod drain;
pub(crate) mod forget;
pub(crate) mod init;
pub(crate) mod join;
pub(crate) mod maintenance;
pub(crate) mod take_over;
pub(crate) mod token;
