//! `--failure-timeout`: stores the setting in the data directory, where the machine's processes read it when they start.

use kos_types::FailureTimeout;

use crate::cli::{Failure, Outcome, say};
use crate::daemon::Daemon;
use crate::join::Joined;
use crate::state::State;

/// Stores the setting if one was given.
pub(crate) fn put(state: &State, timeout: Option<FailureTimeout>) -> Outcome<()> {
    let is_stored =
        |timeout: &FailureTimeout| FailureTimeout::read(&state.path).is_ok_and(|stored| stored == *timeout);
    let Some(timeout) = timeout.filter(|timeout| !is_stored(timeout)) else { return Ok(()) };
    timeout.write(&state.path).map_err(|error| Failure::at("write to", &state.path, &error))?;
    if Joined::of(state)?.is_some() && Daemon::find_store(state)?.is_some() {
        say("the new failure timeout applies after a restart: run `kos down`, then `kos up`");
    }
    Ok(())
}
