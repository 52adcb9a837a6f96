//! Distributed jobs. The tasks of such a job are called ranks. They communicate over the network, start
//! together and fail together.

use alloc::format;
use alloc::string::String;

use kos_types::{Error, Kind, Result, Sandbox};

use super::array::Array;
use super::fields::Spec;
use super::slurm::Slurm;

/// The maximum number of ranks in a job. It is limited because each rank receives a list of all the others.
pub const RANKS_MAX: u32 = 1024;

/// The options of a distributed job.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ranks {
    /// The number of ranks.
    pub count: u32,
    /// True for a multi-node Slurm job, which has one rank (task) per machine. Rank 0 runs the script. The
    /// other ranks launch the job steps, which are the commands that the script starts with `srun`.
    pub has_steps: bool,
    /// For a Kubernetes Job, the DNS subdomain in which each rank has a host name.
    pub subdomain: Option<String>,
}

/// Validates a distributed job, which is a job that sets `ranks` or asks for several Slurm nodes. Gives the
/// job network access and one task per rank, and makes all its tasks start together.
pub(super) fn finalize(spec: &mut Spec) -> Result<()> {
    let nodes = spec.slurm.as_ref().map_or(1, Slurm::nodes);
    if spec.ranks.is_none() && nodes > 1 {
        spec.ranks = Some(Ranks { count: nodes, has_steps: true, ..Ranks::default() });
    }
    let Some(Ranks { count, has_steps, .. }) = spec.ranks else { return Ok(()) };
    let refused = |why| Err(Error::new(Kind::Invalid, why));
    if spec.kernel.is_some() || spec.is_wasm || spec.actor.is_some() || spec.sandbox != Sandbox::Full {
        return refused(
            "`ranks` needs a native program in the full sandbox: it cannot be used with kernels, actors or WebAssembly",
        );
    }
    if spec.array != Array::ONE && has_steps {
        return refused("an array job cannot span several machines: set nodes=1");
    }
    if spec.array != Array::ONE {
        return refused(
            "set either `ranks` or `array`, not both: ranks start and fail together, but array tasks are independent",
        );
    }
    spec.array = Array { count, at_once: u32::MAX, ..Array::ONE };
    (spec.gang, spec.network) = (true, true);
    Ok(())
}

/// Splits a Slurm job that is too large for one machine across `count` machines. Returns `None` if the job
/// cannot be split that way.
#[must_use]
pub fn split_across_machines(spec: &Spec, count: u32) -> Option<Spec> {
    let slurm = spec.slurm.as_ref().filter(|_| spec.ranks.is_none() && spec.array == Array::ONE)?;
    let mut spec = slurm.split_across_machines(spec, count)?;
    finalize(&mut spec).ok().map(|()| spec)
}

/// Turns a Kubernetes Job with a `subdomain` into a distributed job, with one rank (task) per pod. The Job's
/// `completions` and `parallelism` fields must already be stored in `spec`.
pub(super) fn of_kubernetes(spec: &mut Spec, subdomain: &str) -> core::result::Result<(), String> {
    let Array { count, at_once, .. } = spec.array;
    if at_once < count || count > RANKS_MAX {
        return Err(format!(
            "subdomain: all pods must run at the same time: set parallelism: {count} (the limit is {RANKS_MAX})"
        ));
    }
    spec.ranks = Some(Ranks { count, subdomain: Some(subdomain.into()), ..Ranks::default() });
    spec.array = Array::ONE;
    Ok(())
}
