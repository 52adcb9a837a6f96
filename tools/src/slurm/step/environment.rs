//! Builds the environment of a step's tasks.

use super::allocation::{Allocation, is_job_variable};
use super::ledger::StepRecord;
use super::messages::{Environment, Launch};
use super::plan::StepPlan;
use kos_core::job::is_exportable;
use kos_types::image::VARIABLES_OF_IMAGE;
use kos_types::resource_limits;
use std::env;
use std::ffi::OsStr;

/// The variables that list the GPUs which a program may use.
pub(super) const GPU_LISTS: [&str; 2] = ["CUDA_VISIBLE_DEVICES", AMD_GPU_LIST];
pub(super) const AMD_GPU_LIST: &str = "ROCR_VISIBLE_DEVICES";
/// The step's GPUs. `srun` lists indexes into the job's GPUs, which each node replaces with its own device numbers.
pub(super) const STEP_GPUS: &str = "SLURM_STEP_GPUS";

/// The variable that names the defaults which a step has added.
const DEFAULTS: &str = "KOS_STEP_DEFAULTS";
const LIMIT_PREFIX: &str = "SLURM_RLIMIT_";

/// Returns the environment variables that `srun` passes to its tasks. `items` are the values of `--export`.
/// `is_external` is true if `srun` runs outside the job.
pub(crate) fn exported(items: &[&str], is_external: bool) -> Environment {
    let is_all = items.is_empty() || items.iter().any(|item| item.eq_ignore_ascii_case("ALL"));
    let is_wanted = |name: &str| match is_external {
        _ if name == "SLURM_STEP_ID" || name == STEP_GPUS => false,
        _ if items.contains(&name) => true,
        true => is_all && is_exportable(name),
        false => is_all || is_job_variable(name) || GPU_LISTS.contains(&name),
    };
    let assigned = items.iter().filter_map(|item| item.split_once('='));
    env::vars_os()
        .filter(|(name, _)| is_wanted(&name.to_string_lossy()))
        .chain(assigned.map(|(name, value)| (name.into(), value.into())))
        .collect()
}

/// Adds this process's resource limits with these names to a step's environment, from which [`limits`] takes them.
pub(crate) fn propagate_limits(environment: &mut Environment, names: &[&'static str]) {
    environment.retain(|name, _| !name.to_string_lossy().starts_with(LIMIT_PREFIX));
    let limits = resource_limits::current(names).into_iter();
    environment
        .extend(limits.map(|(name, max)| (format!("{LIMIT_PREFIX}{name}").into(), max.to_string().into())));
}

/// Returns each variable that carries a resource limit, with the limit's name and value.
pub(super) fn limits(environment: &Environment) -> impl Iterator<Item = (&OsStr, String, u64)> {
    environment.iter().filter_map(|(name, value)| {
        Some((&**name, name.to_str()?.strip_prefix(LIMIT_PREFIX)?.to_owned(), value.to_str()?.parse().ok()?))
    })
}

/// Adapts an environment from another machine to this node. `own` is the job's environment on this node.
pub(super) fn localize(launch: &mut Launch, own: Environment) {
    let of_image = own.get(OsStr::new(VARIABLES_OF_IMAGE)).map(|names| names.to_string_lossy().into_owned());
    for (name, mut value) in own {
        if launch.is_external && of_image.iter().flat_map(|names| names.split(',')).any(|own| name == own) {
            launch.environment.insert(name, value);
            continue;
        }
        let (text, given) = (name.to_string_lossy(), launch.environment.get(&name));
        // Replace a list of GPU UUIDs (`GPU-…`) with this node's list, because a UUID is valid on only one
        // machine. Keep a list of GPU indexes, because only the user can have set it.
        let names_other_gpus =
            GPU_LISTS.contains(&&*text) && given.is_some_and(|list| list.to_string_lossy().contains("GPU-"));
        if let Some(path) = given.filter(|_| launch.is_external && text == "PATH") {
            // The job's `PATH` starts with the directory of the Slurm commands, which must stay first.
            let commands = env::split_paths(&value).next().unwrap_or_default();
            value = [commands.as_os_str(), path, &value].join(OsStr::new(":"));
        } else if !(text.starts_with("KOS_") || names_other_gpus || launch.is_external && given.is_none()) {
            continue;
        }
        launch.environment.insert(name, value);
    }
}

/// Whether `SLURM_STEP_ID` would keep a single Open MPI 4 process from starting on this machine. With that variable,
/// Open MPI expects `srun` to connect its processes, and aborts.
pub(super) fn must_hide_step_id(environment: &Environment) -> bool {
    let value = |name| environment.get(OsStr::new(name));
    value("SLURM_STEP_NUM_TASKS").is_some_and(|tasks| tasks == "1")
        && value("PATH").is_some_and(|path| env::split_paths(path).any(|dir| dir.join("orted").exists()))
}

/// Formats counts as Slurm does, such as `2(x3),1` for 2, 2, 2 and 1.
fn run_lengths(counts: &[usize]) -> String {
    let run = |run: &[usize]| {
        if run.len() == 1 { run[0].to_string() } else { format!("{}(x{})", run[0], run.len()) }
    };
    counts.chunk_by(PartialEq::eq).map(run).collect::<Vec<_>>().join(",")
}

/// Returns the environment variables that all of a step's tasks on one node share. `position` is that node's
/// index within the step. If `preserves_size` is set, `SLURM_NNODES`, `SLURM_NTASKS` and related variables
/// are left out, so that they keep describing the whole job.
pub(crate) fn node_variables(
    job: &Allocation,
    (plan, step): (&StepPlan<'_>, &StepRecord),
    position: usize,
    preserves_size: bool,
) -> Environment {
    let (mut variables, share) = (Environment::new(), &step.shares[position]);
    let mut set = |names: &str, value: &dyn ToString| {
        variables.extend(names.split(' ').map(|name| (name.into(), value.to_string().into())));
    };
    let hosts: Vec<_> = step.shares.iter().map(|share| job.hosts[share.node].as_str()).collect();
    let counts: Vec<_> = step.shares.iter().map(|share| share.ranks.len()).collect();
    set("SLURM_JOB_ID SLURM_JOBID", &job.slurm_id());
    set("SLURM_NODELIST SLURM_JOB_NODELIST", &job.hosts.join(","));
    set("SLURM_JOB_NUM_NODES", &job.hosts.len());
    set("SLURM_STEP_ID SLURM_STEPID", &step.id);
    set("SLURM_STEP_NODELIST", &hosts.join(","));
    set("SLURM_STEP_NUM_NODES", &hosts.len());
    set("SLURM_STEP_NUM_TASKS", &plan.tasks);
    set("SLURM_STEP_TASKS_PER_NODE", &run_lengths(&counts));
    set("SLURM_NODEID", &position);
    set("SLURMD_NODENAME SLURM_TOPOLOGY_ADDR", &hosts[position]);
    set("SLURM_GTIDS", &share.ranks.iter().map(u32::to_string).collect::<Vec<_>>().join(","));
    set("SLURM_CPUS_PER_TASK", &plan.cpus_per_task);
    if let Some(address) = job.local_address() {
        set("SLURM_LAUNCH_NODE_IPADDR SLURM_SRUN_COMM_HOST", &address);
    }
    if !preserves_size {
        set("SLURM_NNODES", &hosts.len());
        set("SLURM_NTASKS SLURM_NPROCS", &plan.tasks);
        set("SLURM_NTASKS_PER_NODE", &counts[0]);
        set("SLURM_TASKS_PER_NODE", &run_lengths(&counts));
    }
    if plan.request.cpus_per_task.is_some() {
        set("SLURM_CPUS_ON_NODE", &share.cores);
    }
    if plan.request.gpus.is_some() {
        set("SLURM_GPUS_ON_NODE", &share.gpus.len());
    }
    let gpus = plan.request.gpus.map_or_else(|| (0..plan.job.gpus).collect(), |_| share.gpus.clone());
    if !gpus.is_empty() {
        set(STEP_GPUS, &gpus.iter().map(u32::to_string).collect::<Vec<_>>().join(","));
    }
    variables
}

/// Adds PyTorch's variables for a job with several nodes, except those that the user has set. `position` is the node's
/// index within the step.
pub(crate) fn add_pytorch_defaults(launch: &mut Launch, step: &StepRecord, position: usize) {
    let environment = &mut launch.environment;
    // What an enclosing step has added is not the user's.
    for name in environment.remove(OsStr::new(DEFAULTS)).unwrap_or_default().to_string_lossy().split(' ') {
        environment.remove(OsStr::new(name));
    }
    // submitit sets all of them itself, and fails if one exists.
    if environment.contains_key(OsStr::new("SUBMITIT_EXECUTOR")) {
        for (name, copy) in [("MASTER_ADDR", "PET_MASTER_ADDR"), ("MASTER_PORT", "PET_MASTER_PORT")] {
            if environment.get(OsStr::new(name)) == environment.get(OsStr::new(copy)) {
                environment.remove(OsStr::new(name));
            }
        }
        return;
    }
    let size = step.shares.iter().map(|share| share.ranks.len()).sum();
    let mut shared = vec![("WORLD_SIZE", size), ("LOCAL_WORLD_SIZE", launch.tasks.len())];
    // `torchrun --standalone` would wait for the other nodes.
    if !launch.command.iter().any(|word| word.contains("--standalone")) {
        shared.extend([("PET_NNODES", step.shares.len()), ("PET_NODE_RANK", position)]);
    }
    for (local, task) in launch.tasks.iter_mut().enumerate() {
        let mut added = [&shared[..], &[("RANK", task.rank as usize), ("LOCAL_RANK", local)]].concat();
        added.retain(|(name, _)| !environment.contains_key(OsStr::new(name)));
        task.variables.extend(added.iter().map(|&(name, value)| (name.to_owned(), value.to_string())));
        task.variables
            .push((DEFAULTS.to_owned(), added.iter().map(|&(name, _)| name).collect::<Vec<_>>().join(" ")));
    }
}

/// Returns the variables that identify one task.
pub(crate) fn task_variables(rank: u32, local: u32) -> Vec<(String, String)> {
    [("SLURM_PROCID", rank), ("SLURM_LOCALID", local)]
        .map(|(name, value)| (name.to_owned(), value.to_string()))
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_task_gets_the_gpus_of_its_own_node() {
        let of =
            |pairs: &[(&str, &str)]| pairs.iter().map(|(name, value)| (name.into(), value.into())).collect();
        let mut launch = Launch {
            command: Vec::new(),
            environment: of(&[("CUDA_VISIBLE_DEVICES", "GPU-a"), ("KOS_TASK", "0"), ("A", "new")]),
            is_external: false,
            directory: "/".into(),
            requires_directory: false,
            merges_output: false,
            tasks: Vec::new(),
        };
        let own = [("CUDA_VISIBLE_DEVICES", "GPU-b"), ("KOS_TASK", "1"), ("A", "old"), ("UNSET", "old")];
        localize(&mut launch, of(&own));
        assert_eq!(launch.environment, of(&[own[0], own[1], ("A", "new")]));
    }
}
