//! Shards over the network: what a node asks of another one that keeps them, and both ends of it.

pub(crate) mod client;
pub(crate) mod fence;
pub(crate) mod message;
pub(crate) mod server;
#[cfg(test)]
mod tests;
