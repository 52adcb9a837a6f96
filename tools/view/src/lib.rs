//! Parses the status files under a kosfs mount, for display by `kos` and the web console.
//!
//! The crate depends only on the text of those files, not on the code that generates them. The `status`
//! module parses job status files and tables, and `stop` decides whether a machine may be stopped.

pub mod status;
pub mod stop;
