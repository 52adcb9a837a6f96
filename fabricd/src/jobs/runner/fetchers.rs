//! Assigns workers to the tasks of *fetchers*, the jobs that copy a directory's files from or to external
//! storage.
//!
//! The scheduler never sees these tasks, so it cannot queue, pause or preempt them. Otherwise, jobs that wait
//! for data could occupy the resources that their fetcher needs.

use kos_core::job::sched::{NodeView, SchedAction};
use kos_types::NodeId;

use super::RunnerState;
use super::scheduling::TaskDecision;
use crate::jobs::active_jobs::ActiveJob;

/// A worker that can run fetchers, the jobs that copy files from or to external storage.
struct Candidate {
    /// The worker's index in the round's list of nodes.
    node: usize,
    machine: Option<NodeId>,
    is_draining: bool,
    /// How many of this worker's tasks belong to the job that is being placed.
    own_tasks: usize,
    /// How many of this worker's tasks belong to any fetcher (data transfer) job.
    all_tasks: usize,
}

impl RunnerState {
    /// Chooses a worker for each queued task of a fetcher (data transfer) job, and adds the decisions to
    /// `starts`. Returns false if no worker can run the tasks.
    pub(super) fn place_fetchers(
        &self,
        entry: &ActiveJob,
        (workers, nodes): (&[u64], &[NodeView]),
        starts: &mut Vec<TaskDecision>,
    ) -> bool {
        // Pass `u64::MAX` as the current time to get all queued tasks. This kind of job has no retry delay to
        // respect.
        let (job, (queued, _)) = (entry.job.id, entry.queued(u64::MAX, usize::MAX));
        if queued.is_empty() {
            return true;
        }
        let running: Vec<_> = self.runs.values().filter(|assigned| !assigned.takes_slot).collect();
        let candidate = |node: usize| {
            let here = running.iter().filter(|assigned| assigned.worker == workers[node]);
            let starting = starts.iter().filter(|(_, action, _)| *action == SchedAction::Start { node });
            Some(Candidate {
                node,
                machine: self.workers().get(workers[node])?.node().map(|id| self.inputs.machine(id)),
                is_draining: nodes[node].draining,
                own_tasks: here.clone().filter(|assigned| assigned.run.id == job).count(),
                all_tasks: here.count() + starting.count(),
            })
        };
        let mut candidates: Vec<_> = (0..nodes.len()).filter_map(candidate).collect();
        // The reader's machine is only a preference, so a record that cannot be read changes nothing.
        let link = kos_core::upstream::LinkRecord::all(&*self.node.db)
            .into_iter()
            .flatten()
            .find(|link| [link.job, link.extra_job].contains(&Some(job)));
        let reader = link.and_then(|link| {
            self.node.upstreams.with(&link, |state| state.reader.filter(|_| !state.has_fetcher_at_reader()))
        });
        let reader = reader.map(|node| self.inputs.machine(node));
        for index in queued {
            let Some(node) = assign(&mut candidates, reader) else { return false };
            starts.push(((job, index), SchedAction::Start { node }, None));
        }
        true
    }
}

/// Chooses a worker for one task, and returns the worker's index. Prefers the machine that runs the fewest
/// tasks of the same job, and then the machine `reader`.
///
/// A draining worker is chosen only as a last resort. It is not excluded, because the jobs that it still runs
/// may need the data in order to finish.
fn assign(candidates: &mut [Candidate], reader: Option<NodeId>) -> Option<usize> {
    let best = (0..candidates.len()).min_by_key(|&at| {
        let Candidate { machine, is_draining, all_tasks, .. } = candidates[at];
        let colocated = candidates.iter().filter(|other| other.machine == machine);
        (
            is_draining,
            colocated.map(|other| other.own_tasks).sum::<usize>(),
            reader.is_some() && machine != reader,
            all_tasks,
        )
    })?;
    candidates[best].own_tasks += 1;
    candidates[best].all_tasks += 1;
    Some(candidates[best].node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetchers_spread_over_machines_and_avoid_draining_ones() {
        let mut candidates = [(0, 1, true, 0), (1, 2, false, 1), (2, 2, false, 0), (3, 3, false, 5)].map(
            |(node, machine, is_draining, all_tasks)| Candidate {
                node,
                machine: Some(NodeId(machine)),
                is_draining,
                own_tasks: 0,
                all_tasks,
            },
        );
        assert_eq!([(); 4].map(|()| assign(&mut candidates, None)), [2, 3, 1, 3].map(Some));
        assert_eq!(assign(&mut candidates[..1], None), Some(0));
        assert_eq!(assign(&mut [], None), None);
    }
}
