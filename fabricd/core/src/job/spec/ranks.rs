//! Parts of one program that reach each other by network: a task for each, and all begin and fail together.

use alloc::format;
use alloc::string::String;

use kos_types::{Error, Kind, Result, Sandbox};

use super::array::Array;
use super::fields::Spec;
use super::slurm::Slurm;

/// Parts of one job: each is told of all others.
pub const RANKS_MAX: u32 = 1024;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ranks {
    /// How many there are.
    pub count: u32,
    /// The first one runs a script of Slurm's, on a machine for each; the others begin its steps.
    pub has_steps: bool,
    /// In a Job of Kubernetes, the domain in which each has a name.
    pub subdomain: Option<String>,
}

/// What it means for the rest of a specification.
pub(super) fn settle(spec: &mut Spec) -> Result<()> {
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

/// A script of Slurm's that has more tasks than a machine has room for, as it is on several; none for any other job.
#[must_use]
pub fn on_machines(spec: &Spec, count: u32) -> Option<Spec> {
    let slurm = spec.slurm.as_ref().filter(|_| spec.ranks.is_none() && spec.array == Array::ONE)?;
    let mut spec = slurm.on_machines(spec, count)?;
    settle(&mut spec).ok().map(|()| spec)
}

/// The same of a Job of Kubernetes, where `completions` and `parallelism` have said how many.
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
