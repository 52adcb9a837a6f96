//! The launcher's handle on a running sandbox.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::process::{Pid, Signal, kill_process};

use super::cgroups::JobCgroup;
use super::networks::NetworkNamespace;
use super::{init, session};
use crate::AttemptCommand;

/// The kind of sandbox in which an attempt runs, with the resources that the sandbox holds.
#[derive(Debug)]
pub(super) enum SandboxResources {
    Light,
    /// The full sandbox or the `host` sandbox.
    Full {
        group: JobCgroup,
        network: Option<NetworkNamespace>,
    },
}

/// The process at the root of an attempt's process tree. The attempt ends when this process exits.
#[derive(Debug)]
pub(crate) struct SandboxProcess {
    pub(crate) pid: Pid,
    pub(super) resources: SandboxResources,
    /// A pidfd that becomes readable when the process exits.
    pub(crate) pidfd: OwnedFd,
    /// The pipe through which the process reports why the program could not start, or which signal killed it.
    pub(crate) error_pipe: File,
}

impl SandboxProcess {
    /// Suspends, resumes, signals or terminates the attempt.
    pub(crate) fn stop(&self, how: AttemptCommand) {
        let pid = self.pid;
        match (&self.resources, how) {
            (SandboxResources::Light, AttemptCommand::Freeze) => session::signal(pid, Signal::STOP),
            (SandboxResources::Light, AttemptCommand::Thaw) => session::signal(pid, Signal::CONT),
            (SandboxResources::Light, AttemptCommand::Tell(number)) => {
                if let Some(sent) = Signal::from_named_raw(number) {
                    signal(pid, sent);
                }
            }
            (SandboxResources::Full { .. }, AttemptCommand::Tell(number)) => {
                init::signal_program(pid, number)
            }
            (SandboxResources::Light, AttemptCommand::Ask) => session::terminate(pid),
            (SandboxResources::Light, AttemptCommand::Force) => session::kill(pid),
            (SandboxResources::Full { group, .. }, AttemptCommand::Freeze) => {
                if !group.freeze(true) {
                    signal(pid, init::FREEZE);
                }
            }
            (SandboxResources::Full { group, .. }, AttemptCommand::Thaw) => {
                group.freeze(false);
                signal(pid, init::THAW);
            }
            (SandboxResources::Full { group, .. }, AttemptCommand::Ask) => {
                group.freeze(false);
                signal(pid, Signal::TERM);
            }
            // Killing the init process also kills every other process in its PID namespace.
            (SandboxResources::Full { .. }, AttemptCommand::Force) => signal(pid, Signal::KILL),
        }
    }

    /// Whether the children of a shell that SIGTERM has ended are still running. In a full sandbox, init waits for them.
    pub(crate) fn is_shutting_down(&self) -> bool {
        matches!(self.resources, SandboxResources::Light) && session::is_shutting_down(self.pid)
    }

    /// Moves all threads of a frozen attempt to other cores.
    pub(crate) fn pin(&self, cores: &[usize]) -> io::Result<()> {
        let SandboxResources::Full { group, .. } = &self.resources else { return Ok(()) };
        group.threads()?.into_iter().try_for_each(|thread| crate::cores::pin(Some(thread), cores))
    }

    /// Kills all remaining processes of the attempt. `others` is the number of other sandboxes that the
    /// launcher has, including those that are still waiting for a task.
    pub(crate) fn kill_remaining(&self, others: usize) -> io::Result<()> {
        match self.resources {
            SandboxResources::Light => session::kill_remaining(self.pid, others),
            SandboxResources::Full { .. } => {
                self.stop(AttemptCommand::Force);
                Ok(())
            }
        }
    }

    /// Returns an eventfd that becomes readable when the attempt runs out of memory. It exists only with
    /// cgroup v1.
    pub(crate) fn oom_event(&self) -> Option<BorrowedFd<'_>> {
        match &self.resources {
            SandboxResources::Full { group, .. } => group.oom_event.as_ref().map(AsFd::as_fd),
            SandboxResources::Light => None,
        }
    }

    /// Returns the attempt's peak memory usage, if a cgroup measures it, and whether the attempt ran out of
    /// memory.
    pub(crate) fn memory(&self) -> (Option<u64>, bool) {
        match &self.resources {
            SandboxResources::Full { group, .. } => (group.mem_peak_bytes(), group.was_oom()),
            SandboxResources::Light => (None, false),
        }
    }
}

fn signal(pid: Pid, signal: Signal) {
    // Ignore errors, because the process may have exited already.
    let _ = kill_process(pid, signal);
}
