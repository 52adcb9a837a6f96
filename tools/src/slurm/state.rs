//! Maps kosfs job states to Slurm's states.

/// The Slurm state of a job or task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlurmState {
    Pending,
    Running,
    Completed,
    Failed,
    Timeout,
    Deadline,
    OutOfMemory,
    Cancelled,
    NodeFail,
}

impl SlurmState {
    /// Converts a state and reason from a job's `status` or `tasks` file. A suspended job is reported as
    /// running or pending, because clients treat `SUSPENDED` as finished.
    pub(super) fn from_job(state: &str, reason: &str, has_started: bool) -> Self {
        match state {
            "running" => Self::Running,
            "suspended" if has_started => Self::Running,
            "done" => Self::Completed,
            "failed" if reason == "its time was over" => Self::Timeout,
            "failed" if reason == kos_core::job::DEADLINE_MISSED => Self::Deadline,
            "failed" if reason.starts_with("used more than its ") && reason.ends_with(" of memory") => {
                Self::OutOfMemory
            }
            "failed" => Self::Failed,
            "cancelled" => Self::Cancelled,
            "lost" => Self::NodeFail,
            _ => Self::Pending,
        }
    }

    /// Returns the state's long and short Slurm names.
    pub(super) const fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Pending => ("PENDING", "PD"),
            Self::Running => ("RUNNING", "R"),
            Self::Completed => ("COMPLETED", "CD"),
            Self::Failed => ("FAILED", "F"),
            Self::Timeout => ("TIMEOUT", "TO"),
            Self::Deadline => ("DEADLINE", "DL"),
            Self::OutOfMemory => ("OUT_OF_MEMORY", "OOM"),
            Self::Cancelled => ("CANCELLED", "CA"),
            Self::NodeFail => ("NODE_FAIL", "NF"),
        }
    }

    pub(super) fn matches_name(self, name: &str) -> bool {
        let (long, short) = self.names();
        [long, short].iter().any(|own| own.eq_ignore_ascii_case(name)) || name.eq_ignore_ascii_case("all")
    }

    pub(super) const fn is_ended(self) -> bool {
        !matches!(self, Self::Pending | Self::Running)
    }

    /// Returns the one-word value of Slurm's `Reason` field. It must be a value that Slurm clients know. A
    /// client that sees an unknown reason for a failed job abandons all its jobs.
    pub(super) const fn reason(self) -> &'static str {
        match self {
            Self::Pending => "Resources",
            Self::Running | Self::Completed | Self::Cancelled => "None",
            Self::Failed | Self::OutOfMemory => "NonZeroExitCode",
            Self::Timeout | Self::Deadline => "TimeLimit",
            Self::NodeFail => "NodeDown",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_states_map_to_slurm_names() {
        for (state, reason, name) in [
            ("done", "-", "CD"),
            ("failed", "", "F"),
            ("failed", "its time was over", "TO"),
            ("failed", "used more than its 64 MiB of memory", "OOM"),
            ("cancelled", "cancelled before it began", "CA"),
            ("lost", "its worker ended", "NF"),
        ] {
            let state = SlurmState::from_job(state, reason, true);
            assert!(state.names().1 == name && state.is_ended(), "{name}: {state:?}");
        }
        assert_eq!(
            ["new", "ready", "waiting"].map(|state| SlurmState::from_job(state, "", false)),
            [SlurmState::Pending; 3]
        );
        assert_eq!(
            [true, false].map(|begun| SlurmState::from_job("suspended", "", begun)),
            [SlurmState::Running, SlurmState::Pending]
        );
        assert!(
            SlurmState::Timeout.matches_name("timeout")
                && SlurmState::Timeout.matches_name("to")
                && !SlurmState::Failed.matches_name("fail")
        );
    }
}
