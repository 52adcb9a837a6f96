//! The messages of the join protocol. Machines use the protocol to join the cluster, to renew their
//! certificates, to revoke other machines and to fetch the allowlist.

use std::net::SocketAddr;

use kos_types::Kind;
use serde::{Deserialize, Serialize};

use crate::auth::allowlist::RevocationTarget;
use crate::auth::token::{ActiveToken, TOKEN_PART_BYTES};

/// The ALPN name of the join protocol. Increment its version after an incompatible change.
pub(crate) const PROTOCOL: &[u8] = b"kosfs-join/1";
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JoinRequest {
    /// Requests a certificate for the public key `key`, in exchange for a join token. The machine joins as a
    /// storage node if `is_node` is true, and otherwise as a mount-only machine.
    Certificate { secret: [u8; TOKEN_PART_BYTES], key: Vec<u8>, is_node: bool },
    /// Registers or updates the address at which a node serves shards.
    Node { id: u16, addr: SocketAddr },
    /// Requests the allowlist of machines.
    Allowlist,
    /// Revokes a machine's access to the cluster.
    Revoke(RevocationTarget),
    /// Requests a certificate for the caller's existing public key, signed with the current CA key.
    Renew { key: Vec<u8> },
    /// Requests a new join token. The `joins` field is the number of machines that may use the token. If
    /// `guest` is set, those machines get only the restricted permissions that it describes.
    Token { joins: u32, guest: Option<String> },
    /// Declares that the caller only runs jobs, so that its access is revoked after a long absence.
    Worker,
    /// Requests the list of the tokens with which machines can still join.
    Tokens,
    /// Withdraws the token with this ID.
    WithdrawToken(String),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JoinResponse {
    Certificate {
        root: String,
        certificate: String,
        node: Option<u16>,
    },
    /// The node was added, or its address was updated.
    NodeUpdated,
    Acknowledged,
    /// The allowlist, in the format of [`Allowlist::text`].
    Allowlist(String),
    Token(String),
    Tokens(Vec<ActiveToken>),
}

pub(super) type JoinOutcome = Result<JoinResponse, (Kind, String)>;
