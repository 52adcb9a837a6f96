//! Executes the trailer of a mount's request: takes back and grants read leases.

use kos_types::Reply;

use crate::limits::READ_LEASES_PER_REQUEST_MAX;
use crate::protocol::message::MountResponse;
use crate::protocol::trailer::{LeaseGrants, ReadLeaseRequest};
use crate::server::backend::ClientSession;

/// The read leases that a request asks for. They are either granted already, or will be granted after the
/// request has run.
pub(crate) enum PendingGrants {
    Granted(Option<LeaseGrants>),
    AfterRequest(ReadLeaseRequest),
}

impl PendingGrants {
    /// Handles a request's read leases before the request runs: ends those that the client gives up, and may
    /// grant new ones.
    ///
    /// A query gets its leases now, so that they cover its response. A change gets them afterwards, because
    /// the leader grants no read lease on an inode that is being changed.
    pub(crate) fn begin(session: &impl ClientSession, leases: ReadLeaseRequest, is_change: bool) -> Self {
        if !leases.surrendered.is_empty() {
            session.surrender_read_leases(leases.sent_at, &leases.surrendered);
        }
        if is_change || leases.for_result.is_some() {
            Self::AfterRequest(leases)
        } else {
            Self::Granted(grant(session, leases))
        }
    }

    /// Returns the trailer of the response. `response` is `None` if the request failed.
    pub(crate) fn finish(
        self,
        session: &impl ClientSession,
        response: Option<&MountResponse>,
    ) -> Option<LeaseGrants> {
        let mut leases = match self {
            Self::Granted(grants) => return grants,
            Self::AfterRequest(leases) => leases,
        };
        let result = match response {
            Some(MountResponse::Attr(found)) => Some(found.ino),
            Some(MountResponse::DirOp(changed)) => match &changed.reply {
                Reply::Attr(created) => Some(created.ino),
                _ => None,
            },
            _ => None,
        };
        leases.wanted.extend(result.zip(leases.for_result));
        grant(session, leases)
    }
}

fn grant(session: &impl ClientSession, mut leases: ReadLeaseRequest) -> Option<LeaseGrants> {
    leases.wanted.truncate(READ_LEASES_PER_REQUEST_MAX);
    // Send a trailer even if the client has only given up leases, to confirm that they have ended.
    (!leases.wanted.is_empty() || !leases.surrendered.is_empty())
        .then(|| session.grant_leases(&leases.wanted))
}
