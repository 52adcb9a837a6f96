//! Metadata backups for `kos up` and `kos recover`: suggests a backup when no newer metadata survives, and
//! restores it. `fabricd` is run as a subprocess to read the backups.

use crate::cli::{Failure, Outcome};
use crate::join::Joined;
use crate::nodes;
use crate::state::State;
use crate::up::program;
use kos_rpc::backups;
use std::io::{self, Read as _};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The flag that runs `fabricd` as the backup restore tool.
const MODE: &str = "--from-backup";
/// The time allowed for `fabricd` to inspect the surviving metadata. After a timeout, no backup is suggested.
const LOOK_LIMIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// Restores the newest backup, so that the node uses it at its next start. The node must be stopped.
pub(crate) fn go_back(state: &State) -> Outcome<()> {
    crate::up::run_offline(state, &[MODE])
}

/// At a terminal, asks before the changes since the newest backup are given up.
pub(crate) fn confirm(state: &State) -> Outcome<()> {
    // Without a usable backup, `go_back` fails and explains why.
    let Some(backup) = left(state) else { return Ok(()) };
    if crate::cli::confirms(&format!("give up all changes since the backup {backup}?")) {
        return Ok(());
    }
    Err(Failure::new("nothing was changed"))
}

/// Returns a description of this machine's newest backup, unless newer metadata survives.
pub(crate) fn left(state: &State) -> Option<String> {
    let has_any = |state: &State| backups::list(&state.path).is_ok_and(|all| !all.is_empty());
    if !has_any(state) && !nodes::here(state).ok()?.iter().any(|(_, other)| has_any(other)) {
        return None;
    }
    let program = program().ok()?;
    let look = || -> io::Result<Option<String>> {
        let mut command = Command::new(program);
        command.args([MODE, "--look", "--"]).arg(&state.path);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let began = Instant::now();
        while child.try_wait()?.is_none() {
            if began.elapsed() > LOOK_LIMIT {
                return child.kill().map(|()| None);
            }
            std::thread::sleep(POLL);
        }
        let mut said = String::new();
        child.stdout.take().map(|mut out| out.read_to_string(&mut said)).transpose()?;
        Ok(child.wait()?.success().then(|| said.trim_end().to_owned()))
    };
    // Ignore errors, because the result only adds advice to a message.
    look().ok().flatten()
}

/// Returns the recovery advice for a cluster member whose only surviving metadata is `backup`.
pub(crate) fn advice_to_recover(backup: &str) -> String {
    format!(
        "the newest metadata on this machine is a backup: {backup}. If no other machine has a metadata \
         replica, restore the backup and lose all later changes with: kos recover --from-backup"
    )
}

/// Appends restore instructions to a startup failure if a backup is the only surviving metadata.
pub(crate) fn name(state: &State, mut failure: Failure) -> Failure {
    let Some(backup) = left(state) else { return failure };
    failure.line.push_str("\nkos: ");
    failure.line.push_str(&if matches!(Joined::of(state), Ok(Some(_))) {
        advice_to_recover(&backup)
    } else {
        format!(
            "the newest intact metadata is a backup: {backup}. To restore the backup and lose all later \
             changes, run: kos up --from-backup"
        )
    });
    failure
}
