//! The control files for monitoring: metrics history, slow calls, memory and cache usage, and job listings.

use std::sync::Arc;

use kos_core::job::{JobListFilter, why_kind};
use kos_fuse::{ControlFile, FIND, QueryControl, search_table};

use crate::{MetadataServer, Workers};

pub(super) fn all(node: &Arc<MetadataServer>, workers: &Arc<Workers>) -> [ControlFile; 10] {
    let file = |path: &str, make: fn(&MetadataServer, &Workers) -> String| {
        let (node, workers) = (Arc::clone(node), Arc::clone(workers));
        let read = Box::new(move || make(&node, &workers).into_bytes());
        ControlFile { path: path.to_owned(), read, live: false, write: None, query: None }
    };
    let asked = Arc::clone(node);
    let find: QueryControl = Box::new(move |filter| {
        let found = asked.find_jobs(filter);
        found.map_or_else(|e| format!("# {}\n", e.step()), |jobs| search_table(&jobs, why_kind)).into_bytes()
    });
    [
        file(kos_types::calls::HISTORY, |node, _| node.history()),
        file("sys/slow", |node, _| node.slow_calls()),
        file("sys/memory", |node, _| node.memory_by_type()),
        file("sys/held", |node, _| node.snapshot_usage()),
        file("sys/copies", |node, _| node.sealed_cache_table()),
        file("sys/caches", |node, _| node.cache_dir_table()),
        file("sys/upstreams", |node, _| node.upstream_table()),
        file("sched/counts", |node, _| node.job_counts()),
        file("sched/running", MetadataServer::running_jobs),
        ControlFile { query: Some(find), ..file(FIND, |_, _| JobListFilter::HELP.to_owned()) },
    ]
}
