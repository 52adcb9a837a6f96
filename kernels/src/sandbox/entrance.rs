//! The process through which a job's owner enters a full sandbox. It has exactly the program's restrictions, and shares
//! its Landlock domain, so that a debugger can attach. It sleeps until init wakes it, and then runs a step server.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::{Command, Stdio};

use rustix::process::{DumpableBehavior, set_dumpable_behavior, setsid};

use super::{SandboxConfig, exit_child, fork, init};
use crate::Task;

/// Forks the process as a child of init. `bell` is the eventfd that wakes it.
pub(crate) fn spawn(task: &Task, config: &SandboxConfig, bell: &OwnedFd) -> io::Result<()> {
    // The process keeps a copy of the launcher's memory, which the job must never read. Executing a program resets this.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    if fork(libc::CLONE_PARENT)?.is_some() {
        return Ok(());
    }
    // If the process fails, the command that tries to enter the job reports a timeout.
    exit_child(serve(task, config, bell).is_err().into())
}

fn serve(task: &Task, config: &SandboxConfig, bell: &OwnedFd) -> io::Result<()> {
    init::close_others(&mut [bell.as_raw_fd()])?;
    setsid()?;
    // Occupy descriptors 0 to 2, which `Command` expects to be open.
    let _standard_streams = [(); 3].map(|()| rustix::io::dup(bell));
    loop {
        rustix::io::retry_on_intr(|| rustix::io::read(bell, &mut [0; 8]))?;
        let words = config.slurm_commands.command_line();
        let mut server = Command::new(&words[0]);
        server.args(&words[1..]).args([
            "slurm-command",
            "srun",
            "--",
            "--serve",
            &task.attempt.task.to_string(),
        ]);
        server.env_clear().envs(task.env.iter().cloned()).envs(config.slurm_commands.variables(task));
        server
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(crate::program::append_to(&task.stderr)?)
            .status()?;
    }
}
