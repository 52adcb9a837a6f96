//! Finds keys in a job file that are valid on their own but contradict each other.

use alloc::string::String;
use alloc::vec::Vec;

use kos_types::Sandbox;

use super::error::{SpecError, combine, spec_error};
use super::{Spec, ranks};

/// The keys that a job file sets, each with its line number.
pub(super) type KeyLines = Vec<(String, usize)>;

/// Completes a specification whose keys have all been set, and reports all conflicts among them.
pub(super) fn finalize(spec: &mut Spec, lines: &KeyLines) -> Result<(), SpecError> {
    // `keys` is a space-separated list. The error points to the last line that sets any of those keys.
    let error = |keys: &str, why: &str| {
        let set = lines.iter().filter(|(key, _)| keys.split(' ').any(|one| one == key));
        spec_error(set.map(|(_, line)| *line).max().unwrap_or(1), why)
    };
    spec.is_wasm = spec.names_wasm();
    let is_plain = spec.kernel.is_none() && !spec.is_wasm;
    let container = spec.slurm.as_ref().map(|slurm| slurm.container.clone()).unwrap_or_default();
    let is_offline = !spec.network && lines.iter().any(|(key, _)| key == "network");
    if is_offline {
        spec.sandbox.get_or_insert(Sandbox::Full);
    }
    let rules = [
        (
            spec.sandbox == Some(Sandbox::Host) && (is_offline || spec.needs_isolation()),
            "sandbox",
            "the host sandbox cannot be used with images, services, kernels, WebAssembly, `reads`, `writes` or \
             network = false",
        ),
        (
            spec.is_replaceable() && spec.actor.is_none(),
            "replace",
            "`replace` applies only to actors: add `actor`",
        ),
        (
            spec.is_replaceable()
                && !(spec.after.is_empty()
                    && spec.output.is_none()
                    && spec.error.is_none()
                    && spec.checkpoint.is_none()
                    && spec.slurm.is_none()),
            "replace",
            "`replace` cannot be used with dependencies, `output`, `error`, `checkpoint` or #SBATCH lines",
        ),
        (
            spec.idle_secs.is_some() && spec.gpus == 0,
            "idle",
            "`idle` watches the job's GPUs: add `gpus`, or use `time` or `stall`",
        ),
        (
            container.is_used && spec.image.is_none(),
            "container-mounts container-workdir container-name container-env",
            "this option needs --container-image",
        ),
        (
            !(container.mounts.is_empty() || spec.reads.is_empty() && spec.writes.is_empty()),
            "container-mounts",
            "--container-mounts cannot be used with `reads` or `writes`",
        ),
        (
            spec.actor.is_some() && !(is_plain && spec.array.is_none()),
            "actor",
            "an actor must be a single task that runs a native program: it cannot use `array`, `kernel` or WebAssembly",
        ),
        (
            spec.image.is_some()
                && !(is_plain && spec.actor.is_none() && spec.sandbox != Some(Sandbox::Light)),
            "image",
            "`image` needs a native program in the full sandbox: it cannot be used with kernels, actors or WebAssembly",
        ),
        (
            spec.gpu_share_milli.is_some() && spec.gpus != 1,
            "gpus",
            "set either a fraction in `gpus` or Slurm's GPU options, not both",
        ),
        (
            spec.gang && spec.array.as_ref().is_some_and(|array| array.at_once < array.batches()),
            "gang",
            "all tasks of a gang start together: remove %AT_ONCE from `array`, or remove `gang`",
        ),
        (
            spec.kernel.is_some() && (spec.output.is_some() || spec.error.is_some()),
            "output error",
            "a kernel job cannot have `output` or `error`, because a kernel prints nothing",
        ),
        (
            spec.fuel.is_some() && is_plain,
            "fuel",
            "`fuel` applies only to WebAssembly programs (paths that end in .wasm) and kernels; use `time` \
             to limit other jobs",
        ),
    ];
    let broken =
        rules.into_iter().filter(|(is_broken, ..)| *is_broken).map(|(_, keys, why)| error(keys, why));
    combine(
        broken.chain(ranks::finalize(spec).err().map(|e| error("ranks per_node per-node nodes", e.step()))),
    )
}
