//! The operator role. Some control files and `snap/` belong to the operator group, and the kernel checks membership.
//! Stored files and the `ctl` files of jobs never belong to it.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use kos_types::admin::{COMMANDS_FILE, MAINTENANCE_FILE, OPERATORS_FILE};
use kos_types::{Attr, lock};

use crate::control::{ControlTree, SNAP};

/// How long a mount uses the group's ID before it asks the leader again.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// The cached ID of the operator group, and the time at which it was requested.
#[derive(Default)]
pub(crate) struct OperatorGroup(Mutex<Option<(Option<u32>, Instant)>>);

impl OperatorGroup {
    /// Adds the operators' permissions to the attributes of a virtual inode.
    pub(crate) fn grant(&self, tree: &ControlTree, attr: Attr) -> Attr {
        if (attr.ino == SNAP
            || tree.file(attr.ino).is_ok_and(|file| file.write.is_some() && is_delegated(&file.path)))
            && let Some(gid) = self.id(tree)
        {
            return Attr { gid, mode: attr.mode | 0o060, ..attr };
        }
        attr
    }

    /// Returns the group's ID. If the leader cannot be asked, nobody is an operator.
    fn id(&self, tree: &ControlTree) -> Option<u32> {
        let (cached, now) = (*lock(&self.0), Instant::now());
        if let Some((gid, asked)) = cached
            && now < asked + CACHE_TIME
        {
            return gid;
        }
        let text = (tree.file_at(OPERATORS_FILE)?.read)();
        let gid = String::from_utf8_lossy(&text).trim().parse().ok();
        *lock(&self.0) = Some((gid, now));
        gid
    }
}

/// Whether operators may use a writable control file. `sys/check` and `sys/audit` name other users' files, and
/// `sched/policy` chooses the registry whose images other users' jobs run.
fn is_delegated(path: &str) -> bool {
    matches!(
        path,
        COMMANDS_FILE
            | MAINTENANCE_FILE
            | kos_types::admin::REPAIR_FILE
            | "sys/snapshots"
            | "sys/upgrade"
            | "sched/quotas"
    ) || path.starts_with("nodes/") && path.ends_with("/ctl")
}
