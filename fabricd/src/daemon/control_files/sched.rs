//! The scheduler's control files.

use std::sync::Arc;

use kos_core::settings::check_policy;
use kos_fuse::{ControlFile, jobs_table};

use super::super::settings::Setting;
use super::view::DaemonView;
use crate::MetadataServer;

impl DaemonView {
    /// Returns the scheduler's control files, under `/kos/sched`.
    pub(super) fn sched_files(self: &Arc<Self>) -> [ControlFile; 7] {
        let file = |name: &str, make: fn(&MetadataServer) -> String, write| ControlFile {
            write,
            ..self.file(format!("sched/{name}"), move |view| make(&view.node))
        };
        let policy = Setting {
            name: "policy",
            stored: MetadataServer::stored_policy,
            check_start: check_policy,
            set: MetadataServer::set_sched_policy,
        };
        let quotas = Setting {
            name: "quotas",
            stored: MetadataServer::stored_quotas,
            check_start: MetadataServer::check_quotas,
            set: MetadataServer::set_quotas,
        };
        [
            file("policy", MetadataServer::sched_policy, Some(policy.writer(&self.node))),
            file("quotas", MetadataServer::quotas, Some(quotas.writer(&self.node))),
            file("isolation", MetadataServer::job_isolation, None),
            file("queue", MetadataServer::queue, None),
            file(
                "jobs",
                |node| node.newest_jobs().map_or_else(|e| format!("# {e}\n"), |jobs| jobs_table(&jobs)),
                None,
            ),
            file("usage", |node| node.job_usage().unwrap_or_else(|e| format!("# {e}\n")), None),
            file("metrics", MetadataServer::sched_metrics, None),
        ]
    }
}
