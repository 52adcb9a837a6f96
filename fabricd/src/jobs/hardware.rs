//! Describes a worker's GPUs and RDMA ports as scheduler labels, and explains to users when a job does not get
//! the hardware that they may expect.

use std::collections::BTreeSet;

use kos_core::job::sched::{NodeView, SchedRequest};
use kos_kernels::Gpu;

use super::agent_protocol::DeviceStatus;

const RDMA: &str = "rdma=yes";
const MEMLOCK_LIMITED: &str = "memlock=limited";

/// Converts a `gpu=` label to lower case, so that model names match in any case. Other labels are unchanged.
pub(super) fn normalize_label(label: &str) -> String {
    let label = label.replace(char::is_control, "?");
    let lower = label.to_lowercase();
    if lower.trim_start_matches('!').starts_with("gpu=") { lower } else { label }
}

/// Returns a `gpu=` label for each word of a GPU's model name, or of a Slurm GPU type such as `a100_80gb`.
pub(super) fn model_labels(model: &str) -> impl Iterator<Item = String> {
    let words = model.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
    words.map(|word| format!("gpu={}", word.to_lowercase()))
}

/// Returns the scheduler labels for a worker's devices. Each word in a GPU's model name becomes a `gpu=`
/// label, but only if all of the worker's GPUs have that word, because a task may be given any of them.
pub(super) fn labels(gpus: &[Gpu], devices: &DeviceStatus) -> impl Iterator<Item = String> {
    let of_gpu = |gpu: &Gpu| -> BTreeSet<String> {
        model_labels(&gpu.model).chain(model_labels(gpu.vendor.name())).collect()
    };
    let common = gpus.iter().map(of_gpu).reduce(|common, own| &common & &own).unwrap_or_default();
    let network =
        [(devices.has_rdma, RDMA), (devices.has_rdma && devices.is_memlock_limited, MEMLOCK_LIMITED)];
    common.into_iter().chain(network.into_iter().filter(|(has, _)| *has).map(|(_, label)| label.to_owned()))
}

/// Returns warnings about the hardware that a running job was given, for the job's `why` status file. Each
/// starts with a newline. `used` has the node of each running task, and `has_ranks` is true for a distributed
/// job.
pub(super) fn warnings(
    request: &SchedRequest,
    used: &[&NodeView],
    has_ranks: bool,
    has_network: bool,
) -> String {
    let names = |label: &str, has: bool| {
        let nodes = used.iter().filter(|node| node.labels.iter().any(|own| own == label) == has);
        let names: BTreeSet<_> = nodes.map(|node| node.name.as_str()).collect();
        (!names.is_empty()).then(|| Vec::from_iter(names).join(", "))
    };
    let mut text = String::new();
    if has_ranks && let (Some(_), Some(nodes)) = (names(RDMA, true), names(RDMA, false)) {
        text += &format!(
            "\nthere is no RDMA on {nodes}, so the ranks may use TCP; to avoid that, set on = \"{RDMA}\""
        );
    }
    if has_network && let Some(nodes) = names(MEMLOCK_LIMITED, true) {
        text += &format!(
            "\nRDMA may fail on {nodes}, where kosfs cannot lift the limit on locked memory (ulimit -l)"
        );
    }
    let shares_node = used.iter().map(|node| &node.name).collect::<BTreeSet<_>>().len() < used.len();
    if has_ranks && shares_node && request.need.gpu_milli > 0 {
        text += "\nsome ranks on one machine have separate sandboxes, so they cannot use NVLink or shared memory; \
                 set per_node to the number of ranks for each machine";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_the_words_that_all_gpus_have() {
        let gpus =
            ["A100-SXM4-80GB", "A100 80GB PCIe"].map(|model| Gpu { model: model.into(), ..Gpu::default() });
        let labels: Vec<_> = labels(&gpus, &DeviceStatus::default()).collect();
        assert_eq!(labels, ["gpu=80gb", "gpu=a100", "gpu=nvidia"]);
        assert_eq!(["!gpu=H100", "host=A"].map(normalize_label), ["!gpu=h100", "host=A"]);
    }
}
