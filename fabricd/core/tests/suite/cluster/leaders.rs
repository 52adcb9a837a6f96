//! Connects the production [`Leader`] to the simulated clients, network and Raft.

use kos_core::cluster::{Ask, Effect, Entry, Event, GONE, Leader, Line, MISSED, Request, place};
use kos_types::NodeId;

use super::machine::{Call, Change, Job, Machine, Op, To, machine, node};
use super::messages::Message;
use super::plants::Plant;
use super::raft::Item;
use super::truth::Answer;
use super::world::{Do, MS, World};

/// The inode numbers skipped per term, which is more than one simulated leader allocates.
const SKIPPED: u64 = 100_000;

impl World {
    pub(super) fn call(&mut self, m: usize, call: Call) {
        let Some(run) = &mut self.machines[m].run else { return };
        run.calls.push_back(call);
        self.next_job(m);
    }

    pub(super) fn serve(&mut self, m: usize, call: Call) {
        let own = self.own(m);
        let Machine { disk, run: Some(run), .. } = &mut self.machines[m] else { return };
        let Some(leader) = run.leader.as_mut().filter(|leader| leader.has_begun()) else {
            self.send(m, call.client, Message::NotHere { number: call.number });
            return;
        };
        let by = (call.client, call.number);
        let before = disk.log.iter().rev().find(|change| change.by == by).copied();
        if call.op != Op::Change || before.is_some() {
            self.show(m, call, before);
        } else if let Some(request) = leader.change(own, &run.copy, 1) {
            let Request::Add { last, .. } = request else { unreachable!("changes are added") };
            let change = Change { at: last, by, inode: run.next_inode };
            run.next_inode += 1;
            run.is_busy = true;
            let job = Job { term: leader.term(), request, changes: vec![change], to: To::Caller(call) };
            self.go_on(m, job, None);
        } else {
            self.send(m, call.client, Message::NotHere { number: call.number });
        }
    }

    /// Queues a response to a client, to be sent once the changes that it reflects are replicated.
    pub(super) fn show(&mut self, m: usize, call: Call, change: Option<Change>) {
        let plant = self.plant;
        let Some(run) = &mut self.machines[m].run else { return };
        let before = run.waits.iter().find(|(_, (other, ..))| other.client == call.client);
        if let Some(before) = before.map(|(&id, _)| id) {
            run.waits.remove(&before);
            self.lead(m, Event::Forget(before));
        }
        let Machine { disk, run: Some(run), .. } = &mut self.machines[m] else { return };
        run.next_wait += 1;
        let (id, shown) = (run.next_wait, disk.log.len());
        run.waits.insert(id, (call, shown, change));
        let is_free = plant == Some(Plant::ReadsDoNotWait) && call.op == Op::Read;
        let shows = if is_free { 0 } else { shown as u64 };
        let sent = if plant == Some(Plant::ClocksAreTrusted) { 0 } else { call.sent };
        let ask = Ask { id, shows, on_disk: call.op == Op::Sync, machine: call.client as u64, sent };
        self.lead(m, Event::Ask(ask));
    }

    /// Passes an event to the leader on machine `m`, if there is one, and carries out the effects.
    pub(super) fn lead(&mut self, m: usize, mut event: Event) {
        let own = self.own(m);
        let plant = self.plant;
        let Machine { disk, run: Some(run), .. } = &mut self.machines[m] else { return };
        let Some(leader) = &mut run.leader else { return };
        let end = run.copy.has().last;
        match &mut event {
            Event::Record { in_sync, .. } if plant == Some(Plant::AnybodyLeads) => in_sync.extend([node(m)]),
            Event::Has(other, _, has) if *other != node(m) => {
                if plant == Some(Plant::ComesUnsynced) && !disk.record.in_sync.contains(other) {
                    has.synced = has.last.number;
                }
                if plant == Some(Plant::BeginsUnequal) && !leader.has_begun() {
                    has.last = end;
                }
                if plant == Some(Plant::NumbersAlone)
                    && let Some(same) = disk.log.get((has.last.number as usize).wrapping_sub(1))
                {
                    has.last = same.at;
                }
            }
            _ => {}
        }
        let effects = leader.step(own, &run.copy, event);
        let term = leader.term();
        effects.into_iter().for_each(|effect| self.effect(m, term, effect));
    }

    fn effect(&mut self, m: usize, term: u64, effect: Effect) {
        // An earlier effect may have deposed this leader.
        let Machine { disk, run: Some(run), .. } = &mut self.machines[m] else { return };
        if run.leader.as_ref().is_none_or(|leader| leader.term() != term) {
            return;
        }
        match effect {
            Effect::Send(to, mut request) => {
                let changes = match &mut request {
                    Request::Add { after, last, .. } => {
                        let count = (last.number - after.number).min(self.rng.within(1..20));
                        last.number = after.number + count;
                        disk.log[after.number as usize..last.number as usize].to_vec()
                    }
                    Request::Replace(_) => disk.log.clone(),
                    Request::Sync => Vec::new(),
                };
                let line = if request == Request::Sync { Line::Syncs } else { Line::Changes };
                if to == node(m) {
                    self.ask(m, Job { term, request, changes, to: To::Own(line) });
                } else {
                    let id = self.expect(m, to, line);
                    self.send(m, machine(to), Message::Ask { id, term, request, changes });
                }
            }
            Effect::Fetch(from, after) => {
                let id = self.expect(m, from, Line::Changes);
                self.send(m, machine(from), Message::Fetch { id, after });
            }
            Effect::Answer(id) => {
                let Some((call, shown, change)) = run.waits.remove(&id) else { return };
                let Call { asked, floor, op, .. } = call;
                let (shows, change) = (&disk.log[..shown.min(disk.log.len())], change.as_ref());
                let answer = Answer { term, asked, floor, shows, change, is_sync: op == Op::Sync };
                let checked = self.truth.answer(self.now, &answer);
                self.check(checked);
                self.stats.answers += 1;
                self.send(m, call.client, Message::Answer { number: call.number });
            }
            Effect::Propose(entry) => {
                if self.plant == Some(Plant::CountsEarly)
                    && let Entry::InSync { nodes, .. } = &entry
                {
                    let (copies, in_sync) = (disk.record.copies.clone(), nodes.clone());
                    self.lead(m, Event::Record { copies, in_sync, is_decided: true });
                }
                self.propose(m, Item::Entry(entry));
            }
            Effect::Begin { terms, is_lossy } => {
                let last = disk.log.last().map_or(0, |change| change.inode);
                run.next_inode =
                    last + if self.plant == Some(Plant::NumbersAgain) { 1 } else { SKIPPED * terms };
                self.stats.begun += 1;
                if is_lossy {
                    self.lose(m);
                }
            }
            Effect::Confirm => self.beat(m),
            Effect::HandOver(to) => self.hand_over(m, machine(to)),
        }
    }

    /// Registers a request to another machine with a timeout, and returns its ID.
    fn expect(&mut self, m: usize, to: NodeId, line: Line) -> u64 {
        self.asked += 1;
        let id = self.asked;
        if let Some(run) = &mut self.machines[m].run {
            run.asked.insert(id, (to, line));
        }
        let life = self.machines[m].life;
        self.after(500 * MS, Do::GiveUp(m, life, id));
        id
    }

    /// Applies the committed Raft entries on machine `m`, if it can reach the Raft leader.
    pub(super) fn learn(&mut self, m: usize) {
        if self.raft.leader.is_none_or(|leader| !self.there(m).contains(&leader)) {
            return;
        }
        while let Some(entry) = self.raft.log.get(self.machines[m].disk.applied).cloned() {
            let own = self.own(m);
            let Machine { disk, run: Some(run), .. } = &mut self.machines[m] else { return };
            disk.applied += 1;
            let is_own = |term: u64| run.leader.as_ref().is_some_and(|leader| leader.term() == term);
            let is_decided = matches!(entry, Entry::InSync { term, .. } if is_own(term));
            if let Entry::Leads { term, node: leads } = entry {
                let elected = run.elected;
                if elected.is_none_or(|own| own <= term) {
                    self.depose(m);
                }
                if let Some(run) = self.machines[m].run.as_mut()
                    && leads == node(m)
                    && elected == Some(term)
                {
                    (run.elected, run.leader) = (elected, Some(Leader::new(leads, term, own)));
                }
            }
            let Machine { disk, .. } = &mut self.machines[m];
            // Ignore the error, because a rejected entry changes nothing.
            _ = disk.record.apply(entry);
            let (copies, in_sync) = (disk.record.copies.clone(), disk.record.in_sync.clone());
            self.lead(m, Event::Record { copies, in_sync, is_decided });
        }
    }

    /// Has the leader propose any due changes to the replica set and the voters.
    pub(super) fn look_after(&mut self, m: usize) {
        let own = self.own(m);
        let Machine { disk, run: Some(run), .. } = &self.machines[m] else { return };
        let Some(leader) = run.leader.as_ref().filter(|leader| leader.has_begun()) else { return };
        // All machines acknowledge heartbeats, so the acknowledgements show which are reachable.
        let heard = |m: &usize| run.acked.get(&node(*m)).copied().unwrap_or(0).max(run.leads_since);
        let silent = (0..self.machines.len()).filter(|m| own > heard(m) + GONE).map(node).collect();
        let answers = |node: &NodeId| run.acked.get(node).is_some_and(|&at| own <= at + MISSED);
        let answering = (0..self.machines.len()).map(node).filter(answers).chain([node(m)]).collect();
        let copies = place::copies(&disk.record, &silent);
        let voters = place::voters(&disk.record, &self.raft.voters, &answering);
        let term = leader.term();
        if copies != disk.record.copies {
            self.propose(m, Item::Entry(Entry::Copies { term, nodes: copies }));
        }
        if voters != self.raft.voters && !self.raft.changes_voters() {
            self.propose(m, Item::Voters(voters));
        }
    }
}
