//! Renders `sched/running`, which compares the resources that running jobs requested with their actual usage.

use std::collections::BTreeMap;

use kos_core::{Tables, job};
use kos_kernels::InUse;
use kos_types::{JobId, Result};

use super::jobs::find;
use super::table::{Known, Table, Text, thousandths};
use crate::jobs::schedule::Running;

/// Renders one row for each pair of job and worker. Jobs that are not visible to all users are omitted.
pub(super) fn table<T: Tables>(
    tables: &T,
    running: &[Running],
    in_use: &BTreeMap<(JobId, String), InUse>,
) -> Result<String> {
    let mut table = Table::new([
        "id",
        "node",
        "tasks",
        "cores_asked",
        "cores_used",
        "memory_bytes_asked",
        "memory_bytes",
        "cpu_seconds",
        "seconds_left",
    ]);
    for Running { id, node, tasks, need, left_ms } in running {
        if !find(tables, *id)?.is_some_and(|job| job::is_open(tables, job.dir)) {
            continue;
        }
        let used = in_use.get(&(*id, node.clone()));
        table.row([
            &id.0,
            &Text(node),
            tasks,
            &(tasks * u64::from(need.cpus)),
            &Known(used.map(|used| thousandths(used.cpu_milli))),
            &Known((need.mem_bytes > 0).then(|| tasks.saturating_mul(need.mem_bytes))),
            &Known(used.map(|used| used.mem_bytes)),
            &Known(used.map(|used| thousandths(used.cpu_ms))),
            &Known(left_ms.map(|ms| ms.div_ceil(1000))),
        ]);
    }
    Ok(table.text())
}
