//! Distributed jobs. The tasks of such a job are called ranks. They communicate over the network, start
//! together and fail together.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::{Error, Kind, Result, Sandbox};

use super::array::Array;
use super::fields::{PIDS_MAX, Ranks, Spec};
use super::slurm_fields::{Element, Slurm};
use crate::job::sched::WHOLE_GPU;

/// The maximum number of ranks (tasks) in a distributed job. The number is limited because each rank receives
/// a list of all the other ranks.
pub const RANKS_MAX: u32 = 1024;
/// The maximum number of ranks (processes of a distributed job) that share one sandbox.
pub(super) const PER_NODE_MAX: u32 = 256;

/// Validates and completes the specification of a distributed job. A job is distributed if its job file has
/// the `ranks` key or asks for several Slurm nodes. Such a job gets network access and one task per rank. All
/// of its tasks start together.
pub(super) fn finalize(spec: &mut Spec) -> Result<()> {
    group_ranks(spec).map_err(|why| Error::new(Kind::Invalid, why))?;
    let nodes = spec.slurm.as_ref().map_or(1, Slurm::nodes);
    if spec.ranks.is_none() && nodes == 1 {
        return Ok(());
    }
    let refused = |why| Err(Error::new(Kind::Invalid, why));
    if spec.kernel.is_some() || spec.is_wasm || spec.actor.is_some() || spec.sandbox == Some(Sandbox::Light) {
        return refused(
            "`ranks` needs a native program in the full sandbox or the host sandbox: it cannot be used with kernels, actors or WebAssembly",
        );
    }
    match (&spec.array, &spec.ranks) {
        (Some(_), Some(_)) => {
            return refused(
                "set either `ranks` or `array`, not both: ranks start and fail together, but array tasks are independent",
            );
        }
        (Some(array), None) if spec.gang || array.batch > 1 => {
            return refused("an array whose tasks span machines cannot have `gang` or `batch`");
        }
        (Some(_), None) => {
            // The job of each element retries itself.
            spec.retries = 0;
            return Ok(());
        }
        (None, None) => spec.ranks = Some(Ranks { count: nodes, has_steps: true, ..Ranks::default() }),
        (None, Some(_)) => {}
    }
    (spec.gang, spec.network) = (true, true);
    Ok(())
}

/// Turns the specification of an array into that of one element. `words` are the array's ID and the element's index.
/// What concerns the array as a whole is removed.
pub(super) fn select_element(spec: &mut Spec, words: &str) -> Option<()> {
    let (array_id, index) = words.split_once(' ')?;
    let (array_id, index) = (array_id.parse().ok()?, index.parse().ok()?);
    let array = spec.array.take().filter(|array| index < array.batches())?;
    let slurm = spec.slurm.as_mut()?;
    slurm.element = Some(Element { array_id, array, index });
    (slurm.is_held, slurm.is_singleton, slurm.deadline) = (false, false, None);
    (spec.after, slurm.after_start, spec.begin, spec.callback) = (Vec::new(), Vec::new(), None, None);
    Some(())
}

/// Groups a distributed job's ranks (processes) into tasks of `per_node` ranks each, and gives each task the
/// resources of all its ranks.
fn group_ranks(spec: &mut Spec) -> core::result::Result<(), String> {
    let Some(per_node) = spec.per_node else { return Ok(()) };
    if spec.slurm.is_some() {
        return Err("`per_node` cannot be used with #SBATCH lines: use --ntasks-per-node and srun".into());
    }
    let gpu_milli = spec.gpu_milli().saturating_mul(per_node);
    let ranks =
        spec.ranks.as_mut().ok_or("`per_node` applies only to distributed jobs: add ranks = COUNT")?;
    if !ranks.count.is_multiple_of(per_node) {
        return Err(format!("ranks = {} must be a multiple of per_node = {per_node}", ranks.count));
    }
    if gpu_milli > WHOLE_GPU && !gpu_milli.is_multiple_of(WHOLE_GPU) {
        return Err("`gpus` times `per_node` must be a whole number, or less than 1".into());
    }
    ranks.count /= per_node;
    spec.gpus = gpu_milli.div_ceil(WHOLE_GPU);
    spec.gpu_share_milli = Some(gpu_milli).filter(|milli| !milli.is_multiple_of(WHOLE_GPU));
    spec.cpus = spec.cpus.map(|cpus| cpus.saturating_mul(per_node));
    spec.pids = spec.pids.map(|pids| pids.saturating_mul(per_node).min(PIDS_MAX));
    spec.mem_bytes = spec.mem_bytes.map(|bytes| bytes.saturating_mul(per_node.into()));
    Ok(())
}

/// Splits a Slurm job across several machines, for use when the job is too large for one. `count` is the
/// number of machines. Returns `None` if the job cannot be split that way. In an array, each element is split.
#[must_use]
pub fn split_across_machines(spec: &Spec, count: u32) -> Option<Spec> {
    let slurm = spec.slurm.as_ref().filter(|_| spec.ranks.is_none())?;
    let mut spec = slurm.split_across_machines(spec, count)?;
    finalize(&mut spec).ok().map(|()| spec)
}

/// Turns a Kubernetes Job with a `subdomain` into a distributed job, with one rank (task) per pod. The Job's
/// `completions` and `parallelism` fields must already be stored in `spec`.
pub(super) fn of_kubernetes(spec: &mut Spec, subdomain: &str) -> core::result::Result<(), String> {
    let Array { count, at_once, .. } = spec.tasks();
    if at_once < count || count > RANKS_MAX {
        return Err(format!(
            "subdomain: all pods must run at the same time: set parallelism: {count} (the limit is {RANKS_MAX})"
        ));
    }
    spec.ranks = Some(Ranks { count, subdomain: Some(subdomain.into()), ..Ranks::default() });
    spec.array = None;
    Ok(())
}
