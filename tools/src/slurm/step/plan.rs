//! Decides on which of a job's nodes a step runs, and which cores and GPUs it reserves. Performs no I/O.

use serde::{Deserialize, Serialize};

/// The size of a job. All of its nodes have the same number of cores and GPUs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct JobShape<'a> {
    pub(crate) hosts: &'a [String],
    pub(crate) cores: u32,
    pub(crate) gpus: u32,
    pub(crate) tasks: u32,
    pub(crate) cpus_per_task: u32,
}

/// The resources that `srun`'s options ask for. GPU counts may be 0, and all other counts are at least 1.
#[derive(Debug, Default)]
pub(crate) struct StepRequest {
    pub(crate) tasks: Option<u32>,
    pub(crate) nodes: Option<u32>,
    pub(crate) tasks_per_node: Option<u32>,
    pub(crate) cpus_per_task: Option<u32>,
    pub(crate) gpus: Option<GpuRequest>,
    pub(crate) required: Vec<String>,
    pub(crate) excluded: Vec<String>,
    /// The lowest index of a node that the step may use.
    pub(crate) first_node: usize,
    pub(crate) overcommits: bool,
    pub(crate) takes_whole_nodes: bool,
    /// True to give consecutive ranks to different nodes, instead of to the same node.
    pub(crate) is_cyclic: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum GpuRequest {
    PerTask(u32),
    PerNode(u32),
    Total(u32),
}

/// The part of a step that runs on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeShare {
    pub(crate) node: usize,
    pub(crate) ranks: Vec<u32>,
    pub(crate) cores: u32,
    /// Indexes into the job's GPUs on this node.
    pub(crate) gpus: Vec<u32>,
}

/// A validated request, which fits into the job when no other step runs.
#[derive(Debug)]
pub(crate) struct StepPlan<'a> {
    pub(crate) job: JobShape<'a>,
    pub(crate) request: &'a StepRequest,
    /// The nodes that the step may use. The nodes that it must use come first.
    candidates: Vec<usize>,
    nodes: u32,
    pub(crate) tasks: u32,
    pub(crate) cpus_per_task: u32,
}

/// The maximum number of tasks that one step may run on one node.
const NODE_TASKS_MAX: u32 = 4096;

fn candidates(job: JobShape<'_>, request: &StepRequest) -> Option<Vec<usize>> {
    let is_allowed = |node: &usize| !request.excluded.contains(&job.hosts[*node]);
    let mut others: Vec<_> = (request.first_node..job.hosts.len()).filter(is_allowed).collect();
    let mut required = Vec::new();
    for name in &request.required {
        required.push(others.remove(others.iter().position(|&node| job.hosts[node] == *name)?));
    }
    required.sort_unstable();
    Some([required, others].concat()).filter(|all| !all.is_empty())
}

impl<'a> StepPlan<'a> {
    pub(crate) fn new(job: JobShape<'a>, request: &'a StepRequest) -> Result<Self, String> {
        let missing =
            || format!("the job does not have the requested nodes: it runs on {}", job.hosts.join(" "));
        let candidates = candidates(job, request).ok_or_else(missing)?;
        let named = Some(request.required.len() as u32).filter(|&count| count > 0);
        let filled = request.tasks.zip(request.tasks_per_node).map(|(tasks, each)| tasks.div_ceil(each));
        let nodes = request.nodes.or(named).or(filled).unwrap_or(candidates.len() as u32);
        if nodes as usize > candidates.len() {
            return Err(missing());
        }
        let inherited = job.tasks.div_ceil(job.hosts.len() as u32).saturating_mul(nodes).min(job.tasks);
        let default = request.tasks_per_node.map_or(inherited, |each| each.saturating_mul(nodes));
        let tasks = request.tasks.unwrap_or(default).max(1);
        let nodes = nodes.min(tasks);
        let (most, limit) =
            (tasks.div_ceil(nodes), request.tasks_per_node.unwrap_or(u32::MAX).min(NODE_TASKS_MAX));
        if most > limit {
            return Err(format!("{tasks} tasks do not fit on {nodes} nodes with at most {limit} tasks each"));
        }
        let cpus = request.cpus_per_task.unwrap_or_else(|| job.cpus_per_task.min(job.cores / most).max(1));
        if most.saturating_mul(cpus) > job.cores && !request.overcommits {
            return Err(format!(
                "{most} tasks of {cpus} cores need more than the job's {} cores: add #SBATCH --ntasks={tasks} \
                 --cpus-per-task={cpus}",
                job.cores
            ));
        }
        let plan = Self { job, request, candidates, nodes, tasks, cpus_per_task: cpus };
        match plan.gpus_at(0) {
            gpus if gpus > job.gpus => {
                Err(format!("the step needs {gpus} GPUs on a node, but the job has {}", job.gpus))
            }
            _ => Ok(plan),
        }
    }

    /// Divides `total` evenly among the step's nodes, and returns the amount for the node at index
    /// `position`. Any remainder goes to the first nodes.
    fn part(&self, total: u32, position: u32) -> u32 {
        total / self.nodes + u32::from(position < total % self.nodes)
    }

    fn gpus_at(&self, position: u32) -> u32 {
        match self.request.gpus {
            None => 0,
            Some(GpuRequest::PerNode(count)) => count,
            Some(GpuRequest::PerTask(count)) => count.saturating_mul(self.part(self.tasks, position)),
            Some(GpuRequest::Total(count)) => self.part(count, position),
        }
    }

    /// Returns the job's GPUs that a task sees, or `None` for all. `local` is the task's index in `share`. If `bound` is
    /// set, the tasks take turns at that many of the step's GPUs.
    pub(crate) fn visible_gpus(&self, share: &NodeShare, local: u32, bound: Option<u32>) -> Option<Vec<u32>> {
        let reserved = self.request.gpus.map(|_| share.gpus.clone());
        let Some(count) = bound.map(|count| count.min(self.job.gpus) as usize) else { return reserved };
        let all = reserved.unwrap_or_else(|| (0..self.job.gpus).collect());
        Some(all.iter().copied().cycle().skip(local as usize * count).take(count.min(all.len())).collect())
    }

    /// Chooses the step's nodes, cores and GPUs. `taken` lists the resources that other steps hold. Returns
    /// `None` if too few are free, so that the step has to wait.
    pub(crate) fn place(&self, taken: &[NodeShare]) -> Option<Vec<NodeShare>> {
        let (named, nodes) = (self.request.required.len(), self.nodes as usize);
        // If the user named more nodes than the step needs, choose among those nodes.
        let (usable, mandatory) = if named > nodes { (named, 0) } else { (self.candidates.len(), named) };
        let mut shares = Vec::new();
        for (index, &node) in self.candidates[..usable].iter().enumerate() {
            match self.share(node, shares.len() as u32, taken) {
                None if index < mandatory => return None,
                share => shares.extend(share),
            }
            if shares.len() == nodes {
                return Some(shares);
            }
        }
        None
    }

    fn share(&self, node: usize, position: u32, taken: &[NodeShare]) -> Option<NodeShare> {
        let taken = || taken.iter().filter(|share| share.node == node);
        let tasks = self.part(self.tasks, position);
        let wanted =
            if self.request.takes_whole_nodes { u32::MAX } else { tasks.saturating_mul(self.cpus_per_task) };
        let cores = wanted.min(self.job.cores);
        let free_gpus = (0..self.job.gpus).filter(|gpu| !taken().any(|share| share.gpus.contains(gpu)));
        let gpus: Vec<_> = free_gpus.take(self.gpus_at(position) as usize).collect();
        let fits = cores + taken().map(|share| share.cores).sum::<u32>() <= self.job.cores
            && gpus.len() == self.gpus_at(position) as usize;
        let first: u32 = (0..position).map(|before| self.part(self.tasks, before)).sum();
        let rank = |local| if self.request.is_cyclic { position + local * self.nodes } else { first + local };
        fits.then(|| NodeShare { node, ranks: (0..tasks).map(rank).collect(), cores, gpus })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(request: &StepRequest, taken: &[NodeShare]) -> Result<Option<Vec<NodeShare>>, String> {
        let hosts = ["a", "b"].map(str::to_owned);
        let job = JobShape { hosts: &hosts, cores: 4, gpus: 2, tasks: 4, cpus_per_task: 2 };
        StepPlan::new(job, request).map(|plan| plan.place(taken))
    }

    fn tasks(count: u32) -> StepRequest {
        StepRequest { tasks: Some(count), ..StepRequest::default() }
    }

    #[test]
    fn concurrent_steps_get_their_own_cores_and_gpus() {
        let (request, mut taken) =
            (StepRequest { gpus: Some(GpuRequest::PerTask(1)), ..tasks(1) }, Vec::new());
        while let Some(shares) = place(&request, &taken).expect("valid") {
            taken.extend(shares);
        }
        let found: Vec<_> = taken.iter().map(|share| (share.node, share.cores, share.gpus[0])).collect();
        assert_eq!(found, [(0, 2, 0), (0, 2, 1), (1, 2, 0), (1, 2, 1)]);
        assert_eq!(place(&StepRequest { required: vec!["a".into()], ..tasks(1) }, &taken[..2]), Ok(None));
    }

    #[test]
    fn task_sees_the_gpus_that_it_is_bound_to() {
        let hosts = ["a".to_owned()];
        let job = JobShape { hosts: &hosts, cores: 4, gpus: 4, tasks: 2, cpus_per_task: 1 };
        let second = |gpus, bound| {
            let request = StepRequest { gpus, ..tasks(2) };
            let plan = StepPlan::new(job, &request).expect("valid");
            plan.visible_gpus(&plan.place(&[]).expect("room")[0], 1, bound)
        };
        let each = Some(GpuRequest::PerTask(1));
        assert_eq!([second(each, Some(1)), second(each, None)], [Some(vec![1]), Some(vec![0, 1])]);
        assert_eq!([second(None, Some(2)), second(None, None)], [Some(vec![2, 3]), None]);
    }

    #[test]
    fn ranks_follow_the_distribution() {
        let ranks = |request| {
            let shares = place(&request, &[]).expect("valid").expect("room");
            shares.into_iter().map(|share| share.ranks).collect::<Vec<_>>()
        };
        assert_eq!(ranks(tasks(5)), [vec![0, 1, 2], vec![3, 4]]);
        assert_eq!(ranks(StepRequest { is_cyclic: true, ..tasks(3) }), [vec![0, 2], vec![1]]);
        assert_eq!(ranks(StepRequest { nodes: Some(1), ..StepRequest::default() }), [[0, 1]]);
        assert_eq!(ranks(StepRequest { tasks_per_node: Some(1), ..StepRequest::default() }), [[0], [1]]);
    }

    #[test]
    fn step_that_can_never_fit_is_refused() {
        for request in [
            tasks(9),
            StepRequest { nodes: Some(3), ..tasks(3) },
            StepRequest { first_node: 2, ..tasks(1) },
            StepRequest { required: vec!["c".into()], ..tasks(1) },
            StepRequest { gpus: Some(GpuRequest::Total(5)), ..tasks(2) },
            StepRequest { overcommits: true, ..tasks(u32::MAX) },
        ] {
            assert!(place(&request, &[]).is_err(), "{request:?}");
        }
    }
}
