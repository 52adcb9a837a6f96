//! What changes the record. In the log and in messages it is TOML: later versions add fields with a default, and entries, which are
//! proposed only once [`super::Record::version`] says that all can read them.

use alloc::collections::BTreeSet;
use alloc::string::String;

use kos_types::{Error, Kind, NodeId, Result};
use serde::{Deserialize, Serialize};

use super::record::{About, Machine, State, Token};

/// A change of the [`super::Record`]. Times are seconds since 1970, by the clock of whoever proposes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Entry {
    /// A machine leads since this term: the first entry that it proposes. What it did not know of is in force before this.
    Leads { term: u64, node: NodeId },
    /// The copies that are in sync, as the leader of this term says.
    InSync { term: u64, nodes: BTreeSet<NodeId> },
    /// The machines that are to have copies, as the leader of this term says.
    Copies { term: u64, nodes: BTreeSet<NodeId> },
    /// Machines may join by the token with this hash.
    Token { hash: String, token: Token },
    /// A machine with this key wants to join by a token.
    Join { hash: String, key: String, about: About, now: u64 },
    /// Whoever leads has let a machine in, or says where it is.
    Machine { node: NodeId, machine: Machine },
    /// A machine has started: it may have moved, or have a newer program.
    Starts { node: NodeId, about: About, now: u64 },
    /// Somebody decides what a machine is to be.
    State { node: NodeId, state: State, now: u64 },
    /// A guest is let in no more.
    Forget { key: String },
    /// All speak this version from now on.
    Raise { version: u32 },
}

impl Entry {
    /// As it goes over the wire.
    ///
    /// # Errors
    /// Never, as far as is known.
    pub fn to_text(&self) -> Result<String> {
        toml::to_string(self)
            .map_err(|e| Error::new(Kind::Invalid, alloc::format!("invalid cluster state: {e}")))
    }

    /// What [`Self::to_text`] gave.
    ///
    /// # Errors
    /// `Unsupported` for an entry of a later version: this machine must not go on without it.
    pub fn of_text(text: &str) -> Result<Self> {
        let failed = |e| {
            Error::new(
                Kind::Unsupported,
                alloc::format!(
                    "cannot decode a change of the cluster state: {e}; run `kos upgrade` on this machine"
                ),
            )
        };
        toml::from_str(text).map_err(failed)
    }
}
