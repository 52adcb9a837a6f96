//! The settings of repairs, and reports on what they are doing or cannot do.

use std::time::Duration;

use kos_core::placement::{BALANCE_STOP, tolerates_a_loss};
use kos_core::{admin, keys};
use kos_types::admin::AdminOp;
use kos_types::{Op, Result, lock};

use super::MetadataServer;
use crate::storage::rebuild_delay::RebuildHold;

impl MetadataServer {
    /// Returns the contents of `sys/repair`, with all defaults filled in.
    pub(crate) fn repair_settings(&self) -> String {
        self.state.stripes.repair_settings().to_string()
    }

    /// Returns `sys/repair` as it was written.
    pub(crate) fn stored_repair_settings(&self) -> Result<String> {
        Ok(admin::setting(&*self.state.db, keys::REPAIR)?.unwrap_or_default())
    }

    /// Replaces `sys/repair`. The new settings apply at once.
    ///
    /// # Errors
    /// `Invalid`, naming the line and the problem.
    pub fn set_repair_settings(&self, text: &str) -> Result<()> {
        self.state.propose(Op::Admin(AdminOp::SetRepair(text.to_owned()))).map(drop)
    }

    pub(crate) fn lone_member_problem(&self) -> Option<String> {
        self.nodes().lone_member_problem()
    }

    /// Says how far repair and balancing have come, and when the shards of absent nodes will be rebuilt.
    pub(crate) fn repair_remarks(&self) -> Vec<String> {
        let progress = self.state.rebuild_progress().filter(|progress| progress.left > 0).map(|progress| {
            let time = progress.time_left().map(|time| format!(", which takes about {}", rounded(time)));
            format!(
                "repairing: {} stripes are done and {} are left{}",
                progress.done,
                progress.left,
                time.unwrap_or_default()
            )
        });
        let mut remarks = Vec::from_iter(progress);
        remarks.extend(lock(&self.state.balancing).map(|(bytes, difference)| {
            format!(
                "balancing: {} MiB have moved, and the fullest machine is {} points fuller than the emptiest; the goal is {}",
                bytes.div_ceil(1 << 20),
                difference.div_ceil(10),
                BALANCE_STOP / 10
            )
        }));
        // With too few machines, a rebuild cannot restore the protection. The health says what to do then.
        let can_rebuild = tolerates_a_loss(self.state.stripes.pool.geometry(), self.nodes().usable());
        for node in self.nodes().all().iter().filter(|node| can_rebuild && !node.is_drained()) {
            let (id, (hold, left)) = (node.client.node().0, node.rebuild_hold());
            let waiting = match hold {
                RebuildHold::None => continue,
                RebuildHold::All => "was stopped, and its shards are",
                RebuildHold::UnlessCritical => "may be rebooting, so shards that are not urgently needed are",
            };
            remarks.push(format!(
                "node {id} {waiting} rebuilt only if it is still away in {}; `kos drain node-{id}` starts that now",
                rounded(left)
            ));
        }
        remarks
    }
}

fn rounded(time: Duration) -> String {
    match time.as_secs() {
        secs @ ..120 => format!("{secs} s"),
        secs @ ..7200 => format!("{} min", secs.div_ceil(60)),
        secs => format!("{:.1} h", secs as f64 / 3600.0),
    }
}
