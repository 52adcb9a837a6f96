//! Drives the production replica state machine against a simulated disk.

use kos_core::cluster::{Event, Has, Line, Replaced, Request, Task};

use super::machine::{Job, Machine, To, node};
use super::messages::Message;
use super::plants::Plant;
use super::world::World;

/// The number of changes that a replica's log retains for catching up other replicas.
const LOG: usize = 20;

impl World {
    /// Starts a request on the replica of machine `m`, or queues it if the replica is busy.
    pub(super) fn ask(&mut self, m: usize, job: Job) {
        let Some(run) = &mut self.machines[m].run else { return };
        if job.request == Request::Sync {
            self.go_on(m, job, None);
        } else if run.is_busy {
            run.jobs.push_back(job);
        } else {
            run.is_busy = true;
            self.go_on(m, job, None);
        }
    }

    pub(super) fn go_on(&mut self, m: usize, mut job: Job, done: Option<Task>) {
        let plant = self.plant;
        let Machine { disk, run: Some(run), boot, .. } = &mut self.machines[m] else { return };
        let own = run.copy.has().last;
        if let Request::Add { after, .. } = &mut job.request
            && plant == Some(Plant::NumbersAlone)
            && after.number == own.number
        {
            after.term = own.term;
        }
        match done {
            Some(Task::Write) => disk.log.extend_from_slice(&job.changes),
            Some(Task::WriteBeside) => disk.beside = Some(job.changes.clone()),
            Some(Task::Exchange) => {
                disk.is_made_anew = false;
                self.stats.anew += 1;
                disk.log = disk.beside.take().expect("it was written");
                disk.synced = disk.log.len();
            }
            // If a resync replaced the replica during the sync, the new data is already durable.
            Some(Task::Sync(at)) if run.copy.history().has(at) => {
                disk.synced = disk.synced.max(at.number as usize)
            }
            Some(Task::Note) => disk.boot = *boot,
            _ => {}
        }
        disk.had_copy |= disk.synced > 0;
        run.copy.cut_log((disk.log.len().saturating_sub(LOG) + 1) as u64);
        let next = run.copy.next(job.term, &job.request, done);
        let has = run.copy.has();
        match next {
            Ok(Some(task)) => {
                disk.is_made_anew |= task == Task::WriteBeside;
                self.work(m, job, task);
            }
            Ok(None) => self.done(m, job, Ok(has)),
            Err(replaced) => self.done(m, job, Err(replaced)),
        }
    }

    fn done(&mut self, m: usize, job: Job, has: Result<Has, Replaced>) {
        let Some(run) = &mut self.machines[m].run else { return };
        let is_next = job.request != Request::Sync;
        if is_next {
            run.is_busy = false;
        }
        match (job.to, has) {
            (To::Leader(leader, id), has) => self.send(m, leader, Message::Has { id, has }),
            (To::Own(line), Ok(has)) => self.lead(m, Event::Has(node(m), line, has)),
            (To::Source(from, its), Ok(_)) => self.lead(m, Event::Has(node(from), Line::Changes, its)),
            (To::Caller(call), Ok(has)) => {
                self.lead(m, Event::Has(node(m), Line::Changes, has));
                self.show(m, call, job.changes.first().copied());
            }
            // This leader was deposed, and will learn that from the new leader.
            (_, Err(_)) => {}
        }
        if is_next {
            self.next_job(m);
        }
    }

    /// Starts the next queued work on an idle replica. Replication requests go before client calls.
    pub(super) fn next_job(&mut self, m: usize) {
        while let Some(run) = self.machines[m].run.as_mut().filter(|run| !run.is_busy) {
            if let Some(job) = run.jobs.pop_front() {
                self.ask(m, job);
            } else if let Some(call) = run.calls.pop_front() {
                self.serve(m, call);
            } else {
                return;
            }
        }
    }
}
