//! Corrects the leader's count of a mount's open files after a connection breaks.
//!
//! A client that gets no response cannot know whether the leader executed the request. The request may have
//! reported closed files, and the lost response may have announced opened ones. The server therefore
//! remembers the last request of each connection, and the client later asks it to *settle* that request.
//! Settling makes sure that the closes have happened, and undoes the opens.

use kos_types::{Access, Ino};

use crate::protocol::message::{MountRequest, MountResponse};
use crate::protocol::trailer::LeaseGrants;

/// A list of files, each with the mode in which it is opened or closed.
type Opens = Vec<(Ino, Access)>;

/// Remembers how a connection's last request changed the set of open files, in case its response is lost.
/// Each method returns the files that the caller must close.
#[derive(Debug, Default)]
pub(crate) struct OpenLedger {
    /// The time at which the client sent the last request. It identifies the request on this connection.
    sent: u64,
    opened: Opens,
    is_settled: bool,
}

impl OpenLedger {
    /// Records the arrival of a request that reports closed files.
    pub(crate) fn received(&mut self, sent: u64, closes: Opens) -> Opens {
        self.sent = sent;
        self.opened.clear();
        if self.is_settled { Vec::new() } else { closes }
    }

    /// Records the files that the request has opened.
    pub(crate) fn answered(&mut self, opened: Opens) -> Opens {
        self.opened = opened;
        if self.is_settled { std::mem::take(&mut self.opened) } else { Vec::new() }
    }

    /// Handles the client's report that a request got no response. The request may not have arrived yet.
    pub(crate) fn settle(&mut self, sent: u64, closes: Opens) -> Opens {
        match std::mem::replace(&mut self.is_settled, true) {
            true => Vec::new(),
            false if sent == self.sent => std::mem::take(&mut self.opened),
            false => closes,
        }
    }
}

/// Returns the mode in which a request opens a file, if it opens one.
pub(crate) const fn open_mode(request: &MountRequest) -> Option<Access> {
    match *request {
        MountRequest::Open(_, access, _) => Some(access),
        MountRequest::OpenWriter(_) => Some(Access::Write),
        MountRequest::ProposeIn { opens, .. } => opens,
        _ => None,
    }
}

/// Lists the files that a response and its trailer announce as open.
pub(crate) fn opened_by(
    mode: Option<Access>,
    response: Option<&MountResponse>,
    grants: Option<&LeaseGrants>,
) -> Opens {
    let requested = match response {
        Some(MountResponse::Opened(attr, _)) => Some(attr.ino),
        Some(MountResponse::DirOp(changed)) => changed.opened.as_ref().map(|attr| attr.ino),
        _ => None,
    };
    let leased = grants.into_iter().flat_map(|grants| &grants.inodes);
    let prefetched =
        leased.filter_map(|(ino, metadata)| metadata.as_ref()?.open.map(|_| (*ino, Access::Read)));
    let deferred =
        if let Some(MountResponse::Deferred { opened, .. }) = response { &opened[..] } else { &[] };
    prefetched.chain(requested.zip(mode)).chain(deferred.iter().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unanswered_request_closes_each_file_once_whenever_it_is_settled() {
        let [earlier, closed, opened] = [1, 2, 3].map(|ino| (Ino(ino), Access::Read));
        for order in ["s", "sra", "rsa", "ras", "srsas"] {
            let mut ledger = OpenLedger::default();
            let mut closes = [ledger.received(10, Vec::new()), ledger.answered(vec![earlier])].concat();
            closes.extend(order.chars().flat_map(|event| match event {
                'r' => ledger.received(20, vec![closed]),
                'a' => ledger.answered(vec![opened]),
                _ => ledger.settle(20, vec![closed]),
            }));
            assert_eq!(closes, if order == "s" { vec![closed] } else { vec![closed, opened] }, "{order}");
        }
    }
}
