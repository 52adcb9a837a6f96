//! The control files for monitoring: metrics history, slow calls, memory and cache usage, and job listings.

use std::sync::Arc;

use fabricd::{Node, Workers};
use kos_core::job::{Filter, why_kind};
use kos_fuse::{AskControl, ControlFile, FIND, found_table};

pub(super) fn all(node: &Arc<Node>, workers: &Arc<Workers>) -> [ControlFile; 8] {
    let file = |path: &str, make: fn(&Node, &Workers) -> String| {
        let (node, workers) = (Arc::clone(node), Arc::clone(workers));
        let read = Box::new(move || make(&node, &workers).into_bytes());
        ControlFile { path: path.to_owned(), read, live: false, write: None, ask: None }
    };
    let asked = Arc::clone(node);
    let find: AskControl = Box::new(move |filter| {
        let found = asked.find_jobs(filter);
        found.map_or_else(|e| format!("# {}\n", e.step()), |jobs| found_table(&jobs, why_kind)).into_bytes()
    });
    [
        file(kos_types::calls::HISTORY, |node, _| node.history()),
        file("sys/slow", |node, _| node.slow_calls()),
        file("sys/memory", |node, _| node.memory_by_type()),
        file("sys/held", |node, _| node.held()),
        file("sys/copies", |node, _| node.sealed_copies()),
        file("sched/counts", |node, _| node.job_counts()),
        file("sched/running", Node::running_jobs),
        ControlFile { ask: Some(find), ..file(FIND, |_, _| Filter::HELP.to_owned()) },
    ]
}
