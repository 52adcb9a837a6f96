//! Simulated clients, which find the leader and then create files, read and sync.

use super::machine::{Call, Op, node};
use super::messages::Message;
use super::world::{Clock, Do, MS, REST, SECOND, World};

#[derive(Debug)]
pub(super) struct Client {
    clock: Clock,
    /// The machine that the client believes to be the leader.
    leader: usize,
    number: u64,
    /// The number of attempts sent so far, which identifies outdated timeouts.
    tries: u64,
    asked: usize,
    silent: Option<(usize, u64)>,
    pub(super) waits: Option<Call>,
}

impl Client {
    pub(super) const fn new(clock: Clock) -> Self {
        Self { clock, leader: 0, number: 0, tries: 0, asked: 0, silent: None, waits: None }
    }
}

impl World {
    pub(super) fn think(&mut self, c: usize) {
        if self.now >= REST || self.idle == 0 {
            return;
        }
        // Client 0 mostly reads.
        let op = match self.rng.within(0..10) + if c == 0 { 9 } else { 0 } {
            0..6 | 18 => Op::Change,
            9 => Op::Sync,
            _ => Op::Read,
        };
        // Sometimes start at a random machine, as a client with different information about the leader would.
        let any = self.rng.within(0..self.machines.len() as u64) as usize;
        let to = if self.rng.one_in(self.wander) { any } else { self.clients[c].leader };
        self.begin(c, to, op);
    }

    /// Has client `c` send a request to machine `m`, retrying on other machines for six seconds. Returns true
    /// if it got a response.
    pub(super) fn program(&mut self, c: usize, m: usize, op: Op) -> Result<bool, String> {
        self.begin(c, m, op);
        let end = self.now + 6 * SECOND;
        while self.clients[c].waits.is_some() && self.now < end {
            self.until(self.now + MS)?;
        }
        Ok(self.clients[c].waits.is_none())
    }

    /// Has client `c` start a new request, which it first sends to machine `to`.
    pub(super) fn begin(&mut self, c: usize, to: usize, op: Op) {
        let client = &mut self.clients[c];
        client.leader = to;
        client.number += 1;
        let (number, at) = (client.number, self.machines.len() + c);
        let floor = self.truth.floor();
        client.waits = Some(Call { client: at, number, op, sent: 0, asked: self.now, floor });
        let tries = self.clients[c].tries;
        self.call_again(c, tries);
    }

    pub(super) fn call_again(&mut self, c: usize, tries: u64) {
        let (now, count) = (self.now, self.machines.len());
        let client = &mut self.clients[c];
        let Some(call) = client.waits.filter(|_| client.tries == tries) else { return };
        client.tries += 1;
        // Skip a machine that recently timed out.
        if client.silent.is_some_and(|(m, since)| m == client.leader && now < since + 3 * SECOND) {
            client.leader = (client.leader + 1) % count;
        }
        let (tries, to, sent) = (client.tries, client.leader, client.clock.at(now));
        client.asked = to;
        client.leader = (to + 1) % count;
        self.send(call.client, to, Message::Call(Call { sent, ..call }));
        // A machine without a running daemon refuses the connection immediately.
        let runs = self.machines[to].run.is_some();
        let patience = if runs { self.rng.within(800 * MS..1200 * MS) } else { MS };
        self.after(patience, Do::Silent(c, tries));
    }

    pub(super) fn silent(&mut self, c: usize, tries: u64) {
        let client = &mut self.clients[c];
        if client.tries == tries && client.waits.is_some() {
            let machine = &self.machines[client.asked];
            // A live leader is only slow, so retry on the same machine.
            if self.raft.leader == Some(node(client.asked)) && machine.run.is_some() && !machine.is_paused {
                client.leader = client.asked;
            } else {
                client.silent = Some((client.asked, self.now));
            }
            self.call_again(c, tries);
        }
    }

    pub(super) fn answered(&mut self, c: usize, number: u64, is_answer: bool) {
        let client = &mut self.clients[c];
        let Some(call) = client.waits.filter(|call| call.number == number) else { return };
        if is_answer {
            client.waits = None;
            client.leader = client.asked;
            self.stats.longest = self.stats.longest.max(self.now - call.asked);
            let delay = self.rng.within(MS..self.idle.max(2 * MS));
            self.after(delay, Do::Think(c));
        } else {
            let delay = self.rng.within(MS..20 * MS);
            let tries = client.tries;
            self.after(delay, Do::Again(c, tries));
        }
    }

    /// Returns the longest wait of any client, including waits that are still in progress.
    pub(super) fn longest(&self) -> u64 {
        let waiting = self.clients.iter().filter_map(|client| client.waits).map(|call| self.now - call.asked);
        waiting.fold(self.stats.longest, u64::max)
    }
}
