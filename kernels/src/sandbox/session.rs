//! Finds and signals the processes of a light-sandbox job. They all stay in one Unix session, even if they
//! change their process group.

use std::fs;
use std::io;

use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, kill_process, kill_process_group, waitid, waitpid,
};

/// How many times to send SIGKILL to a Unix session whose processes keep forking, before giving up.
const ROUNDS: usize = 100;

/// Sends SIGTERM to the session, followed by SIGCONT so that stopped processes can handle it.
pub(super) fn terminate(leader: Pid) {
    signal(leader, Signal::TERM);
    signal(leader, Signal::CONT);
}

/// Signals every process in the session of `leader`. The session leader must not have been reaped yet.
pub(super) fn signal(leader: Pid, signal: Signal) {
    // Signal the session leader's process group. If that fails, signal the leader alone, because it may not
    // have called `setsid` yet. If both fail, the leader has already exited.
    let _ = kill_process_group(leader, signal).or_else(|_| kill_process(leader, signal));
    // Skip the session leader's process group, which was just signalled. A program may react differently to a
    // second signal.
    for (pid, _) in members(leader).into_iter().filter(|&(_, group)| group != Some(leader)) {
        let _ = kill_process(pid, signal);
    }
}

/// Kills the session's processes repeatedly, until only the unreaped session leader remains.
pub(super) fn kill(leader: Pid) {
    for _ in 0..ROUNDS {
        signal(leader, Signal::KILL);
        if members(leader).iter().all(|&(pid, _)| pid == leader) {
            break;
        }
        std::thread::yield_now();
    }
}

/// Kills all remaining processes of the session, and waits for the session leader to exit. `leaders` is the
/// number of the launcher's other sandboxes, each of which is one child process of the launcher.
pub(super) fn kill_remaining(leader: Pid, leaders: usize) -> io::Result<()> {
    // Ignore errors, because the process group may no longer exist.
    let _ = kill_process_group(leader, Signal::KILL);
    waitid(WaitId::Pid(leader), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
    // If any of the job's processes survived, the launcher has adopted them. If the launcher has only one
    // child per sandbox, nothing survived. In that case skip the scan of `/proc`, which takes longer than
    // most jobs.
    let children = kos_types::procfs::read("/proc/thread-self/children");
    if children.is_ok_and(|children| children.split_whitespace().count() <= leaders + 1) {
        return Ok(());
    }
    kill(leader);
    Ok(())
}

/// Whether SIGTERM has ended the session leader, while other processes of its group are still running.
pub(super) fn is_shutting_down(leader: Pid) -> bool {
    let status =
        waitid(WaitId::Pid(leader), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG);
    matches!(status, Ok(Some(status)) if status.terminating_signal() == Some(libc::SIGTERM))
        && members(leader).iter().any(|&(_, group)| group == Some(leader))
}

/// Returns the live processes of the session, each with its process group.
fn members(leader: Pid) -> Vec<(Pid, Option<Pid>)> {
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let pids = entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(Pid::from_raw).filter_map(|pid| Some((pid, group_in(pid, leader)?))).collect()
}

/// Returns the process group of `pid` if it is a live member of the session. Reaps the process if it is an
/// orphaned zombie of the session.
fn group_in(pid: Pid, leader: Pid) -> Option<Option<Pid>> {
    let stat = kos_types::procfs::read(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    // The command name in parentheses may contain any character. It is followed by the state, parent, process
    // group and session.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let (state, _parent, group, session) = (fields.next()?, fields.next()?, fields.next()?, fields.next()?);
    let is_member = session.parse() == Ok(leader.as_raw_nonzero().get());
    if is_member && state == "Z" && pid != leader {
        // Reap the orphan here, because no other code waits for it.
        let _ = waitpid(Some(pid), WaitOptions::NOHANG);
    }
    (is_member && state != "Z" && state != "X").then(|| group.parse().ok().and_then(Pid::from_raw))
}
