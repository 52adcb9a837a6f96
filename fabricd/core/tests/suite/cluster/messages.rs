//! The messages between simulated machines and clients, and their handlers.

use kos_core::cluster::{At, Event, Has, Replaced, Request};

use super::machine::{Call, Change, Job, Machine, To, node};
use super::plants::Plant;
use super::world::World;

#[derive(Debug, Clone)]
pub(super) enum Message {
    /// A Raft heartbeat, with its send time on the leader's clock.
    Beat {
        term: u64,
        sent: u64,
    },
    Beaten {
        term: u64,
        sent: u64,
    },
    Ask {
        id: u64,
        term: u64,
        request: Request,
        changes: Vec<Change>,
    },
    Has {
        id: u64,
        has: Result<Has, Replaced>,
    },
    Fetch {
        id: u64,
        after: At,
    },
    Fetched {
        id: u64,
        request: Request,
        changes: Vec<Change>,
        has: Has,
    },
    Call(Call),
    NotHere {
        number: u64,
    },
    Answer {
        number: u64,
    },
}

impl World {
    pub(super) fn receive(&mut self, from: usize, to: usize, message: Message) {
        match message {
            Message::Answer { number } | Message::NotHere { number } => {
                let is_answer = matches!(message, Message::Answer { .. });
                self.answered(to - self.machines.len(), number, is_answer);
                return;
            }
            Message::Call(call) => {
                self.call(to, call);
                return;
            }
            _ => {}
        }
        let own = self.own(to);
        let Machine { disk, run: Some(run), .. } = &mut self.machines[to] else { return };
        match message {
            Message::Beat { term, sent } => {
                if term >= disk.term {
                    disk.term = term;
                    run.heard = own;
                }
                if run.elected.is_some_and(|own| own < term) {
                    self.depose(to);
                }
                let term = self.machines[to].disk.term;
                self.send(to, from, Message::Beaten { term, sent });
            }
            Message::Beaten { term, sent } => {
                if run.elected.is_some_and(|own| own < term) {
                    disk.term = disk.term.max(term);
                    self.depose(to);
                } else {
                    let acked = run.acked.entry(node(from)).or_default();
                    *acked = sent.max(*acked);
                    self.heard(to);
                }
            }
            Message::Ask { id, term, request, changes } => {
                self.ask(to, Job { term, request, changes, to: To::Leader(from, id) });
            }
            Message::Has { id, has } => {
                let Some((node, line)) = run.asked.remove(&id) else { return };
                self.lead(to, has.map_or(Event::Silent(node, line), |has| Event::Has(node, line, has)));
            }
            Message::Fetch { id, mut after } => {
                if self.plant == Some(Plant::NumbersAlone)
                    && let Some(same) = disk.log.get((after.number as usize).wrapping_sub(1))
                {
                    after = same.at;
                }
                let (request, has) = (run.copy.next_for(after, u64::MAX), run.copy.has());
                let changes = match &request {
                    Request::Add { after, last, .. } => {
                        disk.log[after.number as usize..last.number as usize].to_vec()
                    }
                    _ => disk.log.clone(),
                };
                self.send(to, from, Message::Fetched { id, request, changes, has });
            }
            Message::Fetched { id, request, changes, has } => {
                let known = run.asked.remove(&id);
                if let Some(leader) = run.leader.as_ref().filter(|_| known.is_some()) {
                    let term = leader.term();
                    self.ask(to, Job { term, request, changes, to: To::Source(from, has) });
                }
            }
            Message::Answer { .. } | Message::NotHere { .. } | Message::Call(_) => {}
        }
    }

    pub(super) fn give_up(&mut self, m: usize, id: u64) {
        let asked = self.machines[m].run.as_mut().and_then(|run| run.asked.remove(&id));
        if let Some((node, line)) = asked {
            self.lead(m, Event::Silent(node, line));
        }
    }
}
