//! The messages between the leader and its clients.
//!
//! - `message` defines the requests of mounts, and the responses.
//! - `trailer` defines the extra data that follows a request or a response.
//! - `connect` opens a connection.
//! - `leases` defines the callbacks for lease messages.
//! - `agent_connection` carries the messages of job agents.
//!
//! Different releases must understand each other, so new enum variants are only added at the end. The test in
//! `versions` compares the encodings with recorded samples.

pub(crate) mod agent_connection;
pub(crate) mod connect;
pub(crate) mod leases;
pub(crate) mod message;
pub(crate) mod sealed_dirs;
pub(crate) mod trailer;
#[cfg(test)]
mod versions;
