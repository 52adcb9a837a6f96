//! The control files and metadata operations of the audit log and the operator role.

/// The control file that lists the audit log, with one JSON object on each line.
pub const AUDIT_FILE: &str = "sys/audit";
/// The control file that names the socket to which the leader sends audit records.
pub const SYSLOG_FILE: &str = "sys/syslog";
/// The control file that holds the ID of the operator group.
pub const OPERATORS_FILE: &str = "sys/operators";
/// The settings file for the delays and rates of repairs.
pub const REPAIR_FILE: &str = "sys/repair";
/// The control file through which maintenance begins and ends.
pub const MAINTENANCE_FILE: &str = "sys/maintenance";
/// The contents of [`MAINTENANCE_FILE`].
pub const MAINTENANCE_HELP: &str = "\
begin MACHINE SECONDS [REASON]  start no jobs on MACHINE, such as node-2, and wait for it; SECONDS may be none
end MACHINE                     end the maintenance
stop MACHINE SECONDS            end the machine's tasks within SECONDS, because it is about to stop
";
/// The longest maintenance that has an expiry. Rebuilds wait for that long.
pub const MAINTENANCE_SECS_MAX: u64 = 7 * 24 * 3600;
/// The longest time that the tasks of a stopping machine may get. systemd allows ten minutes for the whole stop.
pub const STOP_GRACE_SECS_MAX: u64 = 300;
pub const REASON_BYTES_MAX: usize = 200;
/// The control file through which operators cancel jobs and change quotas.
pub const COMMANDS_FILE: &str = "sys/admin";
/// The contents of [`COMMANDS_FILE`].
pub const COMMANDS_HELP: &str = "\
cancel JOB [TASK]   cancel a job, or one of its tasks
move JOB SECONDS [TASK]  restart a running job elsewhere, after it has had SECONDS to save its state
quota LIMITS OWNER  LIMITS is none, bytes=N, inodes=N or bytes=N,inodes=N; OWNER is a user ID, default, or a path such as /mem/team
";
/// The value of a setting that is turned off.
pub const NONE: &str = "none";
/// The number of records that the audit log retains.
pub const RECORDS_MAX: usize = 4000;
/// The maximum size of a stored record. The whole log must fit into one network message.
pub const RECORD_BYTES_MAX: usize = 1000;

/// A change to the audit log or to a setting that only administrators may change.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum AdminOp {
    /// Appends a line to the audit log. Fails with `Exists` if a recent record has the same random `id`.
    Append {
        id: u64,
        line: String,
    },
    /// Sets the path of the syslog socket.
    SetSyslog(Option<String>),
    /// Sets the ID of the operator group.
    SetOperators(Option<u32>),
    /// Sets the text of [`REPAIR_FILE`].
    SetRepair(String),
    /// Begins or changes a machine's maintenance. It expires after `secs`, if that is given.
    BeginMaintenance {
        machine: String,
        secs: Option<u64>,
        reason: String,
    },
    EndMaintenance(String),
}
