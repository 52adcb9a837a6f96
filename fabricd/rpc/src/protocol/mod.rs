//! The messages between the leader and its clients: requests of mounts (`message`), lease traffic (`leases`)
//! and the connections of agents (`agent_connection`). Different releases must understand each other, so
//! variants are only ever appended. The test in `versions` compares the encodings with recorded samples.

pub(crate) mod agent_connection;
pub(crate) mod leases;
pub(crate) mod message;
#[cfg(test)]
mod versions;
