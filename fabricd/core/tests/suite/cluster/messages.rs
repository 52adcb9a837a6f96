//! The messages between simulated machines and clients, and their handlers.

use kos_core::cluster::{LeaderEvent, LogPosition, ReplicaProgress, ReplicationRequest, StaleTerm};

use super::injected_bugs::ReplicationBug;
use super::machine::{Call, Change, ReplicaJob, ReplyTo, SimMachine, node};
use super::world::ClusterSim;

#[derive(Debug, Clone)]
pub(super) enum Message {
    /// A Raft heartbeat, with its send time on the leader's clock.
    Heartbeat {
        term: u64,
        sent: u64,
    },
    HeartbeatAck {
        term: u64,
        sent: u64,
    },
    Replicate {
        id: u64,
        term: u64,
        request: ReplicationRequest,
        changes: Vec<Change>,
    },
    Progress {
        id: u64,
        progress: Result<ReplicaProgress, StaleTerm>,
    },
    Fetch {
        id: u64,
        after: LogPosition,
    },
    Fetched {
        id: u64,
        request: ReplicationRequest,
        changes: Vec<Change>,
        progress: ReplicaProgress,
    },
    Call(Call),
    NotLeader {
        number: u64,
    },
    Response {
        number: u64,
    },
}

impl Message {
    /// A message that carries changes needs large frames.
    pub(super) const fn is_large(&self) -> bool {
        matches!(self, Self::Replicate { changes, .. } | Self::Fetched { changes, .. } if !changes.is_empty())
    }
}

impl ClusterSim {
    pub(super) fn receive(&mut self, from: usize, to: usize, message: Message) {
        match message {
            Message::Response { number } | Message::NotLeader { number } => {
                let is_answer = matches!(message, Message::Response { .. });
                self.on_response(to - self.machines.len(), number, is_answer);
                return;
            }
            Message::Call(call) => {
                self.call(to, call);
                return;
            }
            _ => {}
        }
        let own = self.local_time(to);
        let SimMachine { disk, process: Some(process), .. } = &mut self.machines[to] else { return };
        match message {
            Message::Heartbeat { term, sent } => {
                if term >= disk.term {
                    disk.term = term;
                    process.last_heartbeat = own;
                }
                if process.elected.is_some_and(|own| own < term) {
                    self.depose(to);
                }
                let term = self.machines[to].disk.term;
                self.send(to, from, Message::HeartbeatAck { term, sent });
            }
            Message::HeartbeatAck { term, sent } => {
                if process.elected.is_some_and(|own| own < term) {
                    disk.term = disk.term.max(term);
                    self.depose(to);
                } else {
                    let acked = process.acked.entry(node(from)).or_default();
                    *acked = sent.max(*acked);
                    self.report_quorum_ack(to);
                }
            }
            Message::Replicate { id, term, request, changes } => {
                self.submit_to_replica(
                    to,
                    ReplicaJob { term, request, changes, to: ReplyTo::Leader(from, id) },
                );
            }
            Message::Progress { id, progress } => {
                let Some((node, channel)) = process.outstanding.remove(&id) else { return };
                self.step_leader(
                    to,
                    progress.map_or(LeaderEvent::RequestFailed(node, channel), |progress| {
                        LeaderEvent::Progress(node, channel, progress)
                    }),
                );
            }
            Message::Fetch { id, mut after } => {
                if self.bug == Some(ReplicationBug::IgnoresTerms)
                    && let Some(same) = disk.log.get((after.number as usize).wrapping_sub(1))
                {
                    after = same.at;
                }
                let (request, progress) =
                    (process.replica.catch_up_request(after, u64::MAX), process.replica.progress());
                let changes = match &request {
                    ReplicationRequest::Append { after, last, .. } => {
                        disk.log[after.number as usize..last.number as usize].to_vec()
                    }
                    _ => disk.log.clone(),
                };
                self.send(to, from, Message::Fetched { id, request, changes, progress });
            }
            Message::Fetched { id, request, changes, progress } => {
                let known = process.outstanding.remove(&id);
                if let Some(leader) = process.leader.as_ref().filter(|_| known.is_some()) {
                    let term = leader.term();
                    self.submit_to_replica(
                        to,
                        ReplicaJob { term, request, changes, to: ReplyTo::Source(from, progress) },
                    );
                }
            }
            Message::Response { .. } | Message::NotLeader { .. } | Message::Call(_) => {}
        }
    }

    pub(super) fn time_out(&mut self, m: usize, id: u64) {
        let asked = self.machines[m].process.as_mut().and_then(|process| process.outstanding.remove(&id));
        if let Some((node, channel)) = asked {
            self.step_leader(m, LeaderEvent::RequestFailed(node, channel));
        }
    }
}
