//! Fault injection for the simulated machines, disks and network.

use super::machine::{Machine, Pace, node};
use super::plants::Plant;
use super::world::{AWAY, Do, HEAL, MS, SECOND, World};

impl World {
    pub(super) fn start(&mut self, m: usize) {
        if self.machines[m].run.is_none() {
            let Machine { disk, .. } = &self.machines[m];
            // A machine must never lose its whole replica, because a recovery may need it if all other
            // machines are lost.
            if disk.had_copy && disk.log.is_empty() {
                self.check(Err(format!("a power failure left no replica on {}", node(m).name())));
            }
            self.machines[m].start(self.now, self.plant);
            let life = self.life(m);
            self.after(0, Do::Tick(m, life));
        }
    }

    /// Simulates a process crash on machine `m`. Data that the process wrote survives.
    pub(super) fn kill(&mut self, m: usize) {
        let Machine { disk, run, backlog, .. } = &mut self.machines[m];
        if disk.is_made_anew && self.plant == Some(Plant::OldGoesFirst) {
            (disk.log, disk.synced) = (Vec::new(), 0);
        }
        *run = None;
        backlog.clear();
        self.resume(m);
    }

    /// Simulates a power failure, which keeps the synced changes and a random prefix of the rest.
    pub(super) fn cut(&mut self, m: usize) {
        self.kill(m);
        self.stats.cuts += 1;
        let Machine { disk, boot, .. } = &mut self.machines[m];
        let len = disk.log.len();
        let left = self.rng.within(disk.synced.min(len) as u64..len as u64 + 1);
        disk.log.truncate(left as usize);
        *boot += 1;
    }

    /// Pauses machine `m`, optionally together with its clock.
    pub(super) fn pause(&mut self, m: usize, stops_clock: bool) {
        let machine = &mut self.machines[m];
        machine.is_paused = true;
        if stops_clock {
            machine.clock.stands.get_or_insert(self.now);
        }
    }

    pub(super) fn resume(&mut self, m: usize) {
        let machine = &mut self.machines[m];
        machine.is_paused = false;
        if let Some(since) = machine.clock.stands.take() {
            machine.clock.stood += self.now - since;
        }
        for event in std::mem::take(&mut machine.backlog) {
            self.after(1, event);
        }
    }

    pub(super) fn fault(&mut self) {
        if self.now >= HEAL {
            return;
        }
        self.stats.faults += 1;
        let any = self.rng.within(0..self.machines.len() as u64) as usize;
        let m = self.leader().filter(|_| self.rng.one_in(2)).unwrap_or(any);
        let soon = self.rng.within(10 * MS..4 * SECOND);
        match self.rng.within(0..16) {
            0..3 => {
                self.kill(m);
                self.after(soon, Do::Start(m));
            }
            3..5 => {
                self.cut(m);
                self.after(soon, Do::Start(m));
            }
            5 => {
                for m in 0..self.machines.len() {
                    self.cut(m);
                    let delay = self.rng.within(10 * MS..4 * SECOND);
                    self.after(delay, Do::Start(m));
                }
            }
            6..9 => {
                let stops_clock = self.rng.one_in(2);
                self.pause(m, stops_clock);
                self.after(soon, Do::Resume(m));
            }
            9..12 => {
                for m in 0..self.machines.len() {
                    self.machines[m].side = self.rng.within(0..2);
                }
                self.after(soon, Do::Join);
            }
            12 => {
                self.machines[m].disk.pace = Pace::Slow;
                self.after(2 * soon, Do::Mend(m));
            }
            13 => {
                self.machines[m].disk.pace = Pace::Hangs;
                self.after(2 * soon, Do::Mend(m));
            }
            14 => self.lost = if self.lost == u64::MAX { 20 } else { u64::MAX },
            _ => self.leave(m),
        }
        let next = self.rng.within(50 * MS..self.calm);
        self.after(next, Do::Fault);
    }

    /// Starts a clean shutdown of machine `m`, which restarts soon afterwards.
    pub(super) fn leave(&mut self, m: usize) {
        if let Some(run) = &mut self.machines[m].run {
            run.copy.end();
        }
        let (delay, life) = (self.rng.within(0..2 * SECOND), self.life(m));
        self.after(delay, Do::End(m, life));
    }

    /// Ends all faults. Sometimes first cuts the power to all machines, one of which then stays down for a
    /// long time.
    pub(super) fn heal(&mut self) {
        self.lost = u64::MAX;
        self.late = 1000;
        let count = self.machines.len();
        let away =
            (self.stats.faults > 0 && self.rng.one_in(3)).then(|| self.rng.within(0..count as u64) as usize);
        for m in 0..count {
            (self.machines[m].side, self.machines[m].disk.pace) = (0, Pace::Works);
            self.resume(m);
            if away.is_some() {
                self.cut(m);
            }
            if away == Some(m) {
                self.after(AWAY, Do::Start(m));
            } else {
                self.start(m);
            }
        }
    }

    /// Checks a takeover by machine `m` without an up-to-date replica, which may lose only unsynced changes.
    pub(super) fn lose(&mut self, m: usize) {
        self.stats.lossy += 1;
        if self.stats.cuts == 0 {
            self.check(Err("a takeover is lossy without a power failure".to_owned()));
        }
        let lost = self.truth.lose(self.now, &self.machines[m].disk.log);
        self.check(lost);
    }
}
