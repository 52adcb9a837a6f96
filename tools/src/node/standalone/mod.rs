//! Starts, stops and replaces the daemon of a standalone node, which serves the mount and runs the agents itself.

pub(crate) mod replace;
pub(super) mod start;
pub(super) mod stop;
