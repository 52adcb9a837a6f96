//! Diagnoses why the cluster has no leader. The local node's status lists the metadata replicas, and each of
//! their machines is probed over TCP.

use crate::flush;
use crate::state::State;
use crate::status;
use kos_types::NodeId;
use serde::Deserialize;
use std::net::SocketAddr;
use std::thread;

/// A machine that votes in elections or holds a metadata replica.
#[derive(Debug, Deserialize)]
struct Copy {
    id: u16,
    host: String,
    addr: Option<SocketAddr>,
    votes: bool,
    in_sync: bool,
}

/// Explains to the user why no leader can be elected. Returns `None` if an election is possible or the
/// replicas are unknown.
pub(super) fn why(state: &State) -> Option<String> {
    let copies = Vec::<Copy>::deserialize(status::written(state)?.get("copies")?).ok()?;
    let answers: Vec<bool> = thread::scope(|scope| {
        let call = |addr: Option<SocketAddr>| {
            scope.spawn(move || addr.is_some_and(|addr| flush::call(addr).is_ok()))
        };
        let calls: Vec<_> = copies.iter().map(|copy| call(copy.addr)).collect();
        calls.into_iter().map(|call| call.join().unwrap_or(false)).collect()
    });
    decide(&copies.iter().zip(answers).collect::<Vec<_>>())
}

fn decide(copies: &[(&Copy, bool)]) -> Option<String> {
    let missing = |is_one: fn(&Copy) -> bool| {
        let away = copies.iter().filter(|(copy, answers)| is_one(copy) && !answers);
        let names = away.map(|(copy, _)| format!("{} ({})", NodeId(copy.id).name(), copy.host));
        (names.collect::<Vec<_>>(), copies.iter().filter(|(copy, _)| is_one(copy)).count())
    };
    let ((voters, of), (whole, in_sync)) = (missing(|copy| copy.votes), missing(|copy| copy.in_sync));
    let (away, what) = match () {
        () if in_sync > 0 && whole.len() == in_sync => {
            (whole, "no other machine has all of the metadata".to_owned())
        }
        () if of > 0 && 2 * voters.len() >= of => {
            (voters, format!("an election needs {} of the {of} voting machines", of / 2 + 1))
        }
        () => return None,
    };
    let away = away.join(", ");
    Some(format!(
        "the cluster has no leader: no answer from {away}, and {what}; run `kos up` on those machines, or \
         if they are permanently lost, run: kos recover"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn those_are_named_without_whom_nobody_can_lead() {
        let why = |machines: &[(bool, bool, bool)]| {
            let copy = |(id, &(votes, in_sync, _))| Copy {
                id,
                host: format!("box{id}"),
                addr: None,
                votes,
                in_sync,
            };
            let copies: Vec<_> = (1..).zip(machines).map(copy).collect();
            decide(&copies.iter().zip(machines.iter().map(|one| one.2)).collect::<Vec<_>>())
                .unwrap_or_default()
        };
        assert_eq!(why(&[(true, true, true), (true, true, true), (true, true, false)]), "");
        let two_gone = why(&[(true, true, true), (true, true, false), (true, false, false)]);
        assert!(
            two_gone.contains("from node-2 (box2), node-3 (box3), and an election needs 2 of the 3"),
            "{two_gone}"
        );
        let last = why(&[(false, false, true), (true, true, false)]);
        assert!(last.contains("from node-2 (box2), and no other machine has all"), "{last}");
        assert_eq!(why(&[]), "");
    }
}
