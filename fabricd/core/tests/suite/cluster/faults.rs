//! Fault injection for the simulated machines, disks and network.

use super::injected_bugs::ReplicationBug;
use super::machine::{DiskCondition, SimMachine, node};
use super::world::{ClusterSim, HEAL, LONG_OUTAGE, MS, SECOND, SimEvent};

impl ClusterSim {
    pub(super) fn start(&mut self, m: usize) {
        if self.machines[m].process.is_none() {
            let SimMachine { disk, .. } = &self.machines[m];
            // Check that the machine has not lost its whole replica. If all other machines are lost, `kos
            // recover` needs that replica to rebuild the cluster.
            if disk.had_replica && disk.log.is_empty() {
                self.check(Err(format!("a power failure left no replica on {}", node(m).name())));
            }
            self.machines[m].start(self.now, self.bug);
            let incarnation = self.incarnation(m);
            self.after(0, SimEvent::Tick(m, incarnation));
        }
    }

    /// Simulates a process crash on machine `m`. Data that the process wrote survives.
    pub(super) fn kill(&mut self, m: usize) {
        let SimMachine { disk, process, backlog, .. } = &mut self.machines[m];
        if disk.is_resyncing && self.bug == Some(ReplicationBug::DeletesBeforeResync) {
            (disk.log, disk.synced) = (Vec::new(), 0);
        }
        *process = None;
        backlog.clear();
        self.resume(m);
    }

    /// Simulates a power failure. All synced changes survive. The unsynced changes are cut off at a random
    /// point: those before that point survive, and the rest are lost.
    pub(super) fn cut_power(&mut self, m: usize) {
        self.kill(m);
        self.stats.power_cuts += 1;
        let SimMachine { disk, boot, .. } = &mut self.machines[m];
        let len = disk.log.len();
        let left = self.rng.within(disk.synced.min(len) as u64..len as u64 + 1);
        disk.log.truncate(left as usize);
        *boot += 1;
    }

    /// Pauses machine `m`. If `stops_clock` is true, the machine's clock also stops during the pause.
    pub(super) fn pause(&mut self, m: usize, stops_clock: bool) {
        let machine = &mut self.machines[m];
        machine.is_paused = true;
        if stops_clock {
            machine.clock.paused_since.get_or_insert(self.now);
        }
    }

    pub(super) fn resume(&mut self, m: usize) {
        let machine = &mut self.machines[m];
        machine.is_paused = false;
        if let Some(since) = machine.clock.paused_since.take() {
            machine.clock.paused_total += self.now - since;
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
        match self.rng.within(0..18) {
            0..3 => {
                self.kill(m);
                self.after(soon, SimEvent::Start(m));
            }
            3..5 => {
                self.cut_power(m);
                self.after(soon, SimEvent::Start(m));
            }
            5 => {
                for m in 0..self.machines.len() {
                    self.cut_power(m);
                    let delay = self.rng.within(10 * MS..4 * SECOND);
                    self.after(delay, SimEvent::Start(m));
                }
            }
            6..9 => {
                let stops_clock = self.rng.one_in(2);
                self.pause(m, stops_clock);
                self.after(soon, SimEvent::Resume(m));
            }
            9..12 => {
                for m in 0..self.machines.len() {
                    self.machines[m].partition = self.rng.within(0..2);
                }
                self.after(soon, SimEvent::HealPartition);
            }
            12 => {
                self.machines[m].disk.condition = DiskCondition::Slow;
                self.after(2 * soon, SimEvent::RepairDisk(m));
            }
            13 => {
                self.machines[m].disk.condition = DiskCondition::Stalled;
                self.after(2 * soon, SimEvent::RepairDisk(m));
            }
            14 => self.drop_one_in = if self.drop_one_in == u64::MAX { 20 } else { u64::MAX },
            15 => self.shut_down(m),
            _ => {
                self.machines[m].drops_large =
                    [[true, false], [false, true], [true, true]][self.rng.within(0..3) as usize];
                self.after(3 * soon, SimEvent::RepairLink(m));
            }
        }
        let next = self.rng.within(50 * MS..self.fault_interval_max);
        self.after(next, SimEvent::Fault);
    }

    /// Starts a clean shutdown of machine `m`, which restarts soon afterwards.
    pub(super) fn shut_down(&mut self, m: usize) {
        if let Some(process) = &mut self.machines[m].process {
            process.replica.begin_shutdown();
        }
        let (delay, incarnation) = (self.rng.within(0..2 * SECOND), self.incarnation(m));
        self.after(delay, SimEvent::Exit(m, incarnation));
    }

    /// Ends all faults and starts the stopped machines. In some runs, all machines first lose power together,
    /// and one of them restarts only after `LONG_OUTAGE`.
    pub(super) fn heal(&mut self) {
        self.drop_one_in = u64::MAX;
        self.delay_one_in = 1000;
        let count = self.machines.len();
        let down =
            (self.stats.faults > 0 && self.rng.one_in(3)).then(|| self.rng.within(0..count as u64) as usize);
        for m in 0..count {
            (self.machines[m].partition, self.machines[m].disk.condition) = (0, DiskCondition::Healthy);
            self.machines[m].drops_large = [false; 2];
            self.resume(m);
            if down.is_some() {
                self.cut_power(m);
            }
            if down == Some(m) {
                self.after(LONG_OUTAGE, SimEvent::Start(m));
            } else {
                self.start(m);
            }
        }
    }

    /// Checks that a failover has not lost any change that was synced to disk. This is called when machine
    /// `m` takes over as leader without having found an up-to-date replica. Such a failover is allowed to
    /// lose unsynced changes.
    pub(super) fn check_lossy_takeover(&mut self, m: usize) {
        self.stats.lossy += 1;
        if self.stats.power_cuts == 0 {
            self.check(Err("a takeover is lossy without a power failure".to_owned()));
        }
        let lost = self.oracle.record_loss(self.now, &self.machines[m].disk.log);
        self.check(lost);
    }
}
