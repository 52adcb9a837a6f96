//! Simulated clients, which find the leader and then create files, read and sync.

use super::machine::{Call, Op, node};
use super::messages::Message;
use super::world::{CLIENTS_STOP, Clock, ClusterSim, MS, SECOND, SimEvent};

#[derive(Debug)]
pub(super) struct Client {
    clock: Clock,
    /// The machine that the client believes to be the leader.
    leader: usize,
    number: u64,
    /// The number of times that the client has sent a request, including retries. Each timeout event carries
    /// the value from when it was scheduled. This lets the client ignore the timeouts of earlier attempts.
    tries: u64,
    last_target: usize,
    unresponsive: Option<(usize, u64)>,
    pub(super) pending: Option<Call>,
}

impl Client {
    pub(super) const fn new(clock: Clock) -> Self {
        Self { clock, leader: 0, number: 0, tries: 0, last_target: 0, unresponsive: None, pending: None }
    }
}

impl ClusterSim {
    pub(super) fn next_request(&mut self, c: usize) {
        if self.now >= CLIENTS_STOP || self.idle == 0 {
            return;
        }
        // Client 0 draws from 9 to 18, so 80% of its requests are reads. The other clients draw from 0 to 9,
        // and mostly make changes.
        let op = match self.rng.within(0..10) + if c == 0 { 9 } else { 0 } {
            0..6 | 18 => Op::Change,
            9 => Op::Sync,
            _ => Op::Read,
        };
        // Sometimes send the request to a random machine first. This simulates a client that is wrong about
        // which machine leads.
        let any = self.rng.within(0..self.machines.len() as u64) as usize;
        let to = if self.rng.one_in(self.misdirect_one_in) { any } else { self.clients[c].leader };
        self.start_request(c, to, op);
    }

    /// Sends a request from client `c` to machine `m`, and retries on other machines for up to six seconds.
    /// Returns true if the client got a response.
    pub(super) fn run_request(&mut self, c: usize, m: usize, op: Op) -> Result<bool, String> {
        self.start_request(c, m, op);
        let end = self.now + 6 * SECOND;
        while self.clients[c].pending.is_some() && self.now < end {
            self.run_until(self.now + MS)?;
        }
        Ok(self.clients[c].pending.is_none())
    }

    /// Starts a new request on client `c`. `to` is the index of the machine to try first.
    pub(super) fn start_request(&mut self, c: usize, to: usize, op: Op) {
        let client = &mut self.clients[c];
        client.leader = to;
        client.number += 1;
        let (number, at) = (client.number, self.machines.len() + c);
        let floor = self.oracle.floor();
        client.pending = Some(Call { client: at, number, op, sent: 0, started: self.now, floor });
        let tries = self.clients[c].tries;
        self.retry(c, tries);
    }

    pub(super) fn retry(&mut self, c: usize, tries: u64) {
        let (now, count) = (self.now, self.machines.len());
        let client = &mut self.clients[c];
        let Some(call) = client.pending.filter(|_| client.tries == tries) else { return };
        client.tries += 1;
        // Skip a machine that recently timed out.
        if client.unresponsive.is_some_and(|(m, since)| m == client.leader && now < since + 3 * SECOND) {
            client.leader = (client.leader + 1) % count;
        }
        let (tries, to, sent) = (client.tries, client.leader, client.clock.at(now));
        client.last_target = to;
        client.leader = (to + 1) % count;
        self.send(call.client, to, Message::Call(Call { sent, ..call }));
        // A machine without a running daemon refuses the connection immediately.
        let runs = self.machines[to].process.is_some();
        let timeout = if runs { self.rng.within(800 * MS..1200 * MS) } else { MS };
        self.after(timeout, SimEvent::ClientTimeout(c, tries));
    }

    pub(super) fn on_client_timeout(&mut self, c: usize, tries: u64) {
        let client = &mut self.clients[c];
        if client.tries == tries && client.pending.is_some() {
            let machine = &self.machines[client.last_target];
            // If the request timed out on a running leader, that leader is merely slow. Retry on the same
            // machine.
            if self.raft.leader == Some(node(client.last_target))
                && machine.process.is_some()
                && !machine.is_paused
            {
                client.leader = client.last_target;
            } else {
                client.unresponsive = Some((client.last_target, self.now));
            }
            self.retry(c, tries);
        }
    }

    pub(super) fn on_response(&mut self, c: usize, number: u64, is_answer: bool) {
        let client = &mut self.clients[c];
        let Some(call) = client.pending.filter(|call| call.number == number) else { return };
        if is_answer {
            client.pending = None;
            client.leader = client.last_target;
            self.stats.longest = self.stats.longest.max(self.now - call.started);
            let delay = self.rng.within(MS..self.idle.max(2 * MS));
            self.after(delay, SimEvent::NextRequest(c));
        } else {
            let delay = self.rng.within(MS..20 * MS);
            let tries = client.tries;
            self.after(delay, SimEvent::Retry(c, tries));
        }
    }

    /// Returns the longest wait of any client, including waits that are still in progress.
    pub(super) fn longest_wait(&self) -> u64 {
        let waiting =
            self.clients.iter().filter_map(|client| client.pending).map(|call| self.now - call.started);
        waiting.fold(self.stats.longest, u64::max)
    }
}
