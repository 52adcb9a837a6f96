//! The control files for monitoring: metrics history, slow calls, memory and cache usage, and job listings.

use std::sync::Arc;

use kos_core::job::{JobListFilter, why_kind};
use kos_fuse::{ControlFile, FIND, QueryControl, search_table};
use kos_types::Viewer;

use crate::{MetadataServer, Workers};

/// Creates a control file whose contents depend on its reader.
pub(super) fn personal_file(
    path: &str,
    render: impl Fn(&Viewer) -> String + Send + Sync + 'static,
) -> ControlFile {
    assert!(kos_types::PERSONAL_FILES.contains(&path), "mounts would not ask for a user's version of {path}");
    let render = Arc::new(move |viewer: &Viewer| render(viewer).into_bytes());
    let for_root = Arc::clone(&render);
    ControlFile {
        path: path.to_owned(),
        read: Box::new(move || for_root(&Viewer::ROOT)),
        live: false,
        write: None,
        query: None,
        personal: Some(Box::new(move |viewer| render(viewer))),
    }
}

pub(super) fn all(node: &Arc<MetadataServer>, workers: &Arc<Workers>) -> [ControlFile; 10] {
    let file = |path: &str, make: fn(&MetadataServer, &Workers) -> String| {
        let (node, workers) = (Arc::clone(node), Arc::clone(workers));
        let read = Box::new(move || make(&node, &workers).into_bytes());
        ControlFile { path: path.to_owned(), read, live: false, write: None, query: None, personal: None }
    };
    let personal = |path: &str, make: fn(&MetadataServer, &Viewer) -> String| {
        let node = Arc::clone(node);
        personal_file(path, move |viewer| make(&node, viewer))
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
        personal("sys/caches", MetadataServer::cache_dir_table),
        personal("sys/upstreams", MetadataServer::upstream_table),
        file("sched/counts", |node, _| node.job_counts()),
        file("sched/running", MetadataServer::running_jobs),
        ControlFile { query: Some(find), ..file(FIND, |_, _| JobListFilter::HELP.to_owned()) },
    ]
}
