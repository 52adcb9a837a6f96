//! `kos recover`: forces this machine to become the leader after the cluster has lost its quorum.
//!
//! The command refuses to run while a leader responds. It uses `survey` to find the newest reachable metadata
//! replica, or restores a backup, and then writes a marker file that tells the local node to take over.

mod survey;

use crate::backup;
use crate::cli::{self, Exit, Failure, Outcome, say};
use crate::join::Joined;
use crate::state::{Condition, State};
use kos_rpc::site::{COPY, SITE};
use kos_rpc::{Address, Identity};
use kos_types::state_files::{LEADS, RECORD, WANTED};
use serde_json::Value;
use std::time::{Duration, Instant};

/// The number of attempts to reach the leader, so that one lost packet does not make it appear dead.
const TRIES: usize = 3;
const START_LIMIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

pub(crate) fn run(args: &cli::Recover) -> Outcome {
    let state = State::of_node(&args.place)?;
    let joined = if state.condition()? == Condition::Ours { Joined::of(&state)? } else { None };
    let joined = joined.filter(Joined::keeps_data).ok_or_else(|| {
        let what = "does not store data for a cluster of several machines, so there is nothing to recover";
        Failure::new(format!("{} {what}", state.path.display()))
    })?;
    let _lock = state.lock()?;
    refuse_living(&state, joined.host())?;
    let copy = State::at(&state.path.join(COPY)).map_err(|error| Failure::at("find", &state.path, &error))?;
    let replicas = if keeps_record(&state) { survey::run(&state) } else { Ok(Vec::new()) };
    if args.from_backup {
        // Continue if the survey fails, because a backup is also the remedy for an unreadable local cluster
        // state.
        let replicas = replicas.inspect_err(|failure| cli::complain(&failure.line)).unwrap_or_default();
        if let Some(other) = replicas.iter().find(|replica| replica.is_newest && !replica.is_own) {
            let advice = "has a metadata replica; run kos recover without --from-backup";
            return Err(Failure::new(format!("{} {advice}", other.name())));
        }
        replicas.iter().for_each(|replica| say(replica.describe()));
        backup::confirm(&state)?;
        joined.stop_node(&state)?;
        backup::go_back(&state)?;
    } else {
        let replicas = replicas?;
        if !replicas.iter().any(|replica| replica.is_newest && !replica.is_own) {
            if let Some(backup) = backup::left(&state) {
                return Err(Failure::new(backup::advice_to_recover(&backup)));
            }
            look_at_copy(&state, &copy)?;
        }
        if keeps_record(&state) {
            confirm(&replicas)?;
        }
    }
    joined.stop_node(&state)?;
    let requested = if keeps_record(&state) {
        copy.write(WANTED, b"").map_err(|error| Failure::at("write to", &copy.path, &error))
    } else {
        crate::join::migrate(
            &state,
            Some(if args.from_backup { "--accept-loss" } else { "--without-quorum" }),
        )
    };
    joined.start_node(&state)?;
    requested?;
    await_start(&state, "this machine did not become the leader", || Ok(copy.path.join(LEADS).exists()))?;
    say("this machine is now the leader; the other machines that store data reconnect automatically");
    Ok(Exit::Done)
}

/// Says from which replica the cluster continues. At a terminal, asks before giving up replicas that do not answer.
fn confirm(replicas: &[survey::Replica]) -> Outcome<()> {
    replicas.iter().for_each(|replica| say(replica.describe()));
    let newest = replicas.iter().find(|replica| replica.is_newest);
    let newest = newest.ok_or_else(|| Failure::new("no reachable machine has a usable metadata replica"))?;
    say(format_args!("the newest reachable replica is on {}", newest.name()));
    let silent: Vec<_> =
        replicas.iter().filter(|replica| !replica.answers).map(survey::Replica::name).collect();
    if silent.is_empty() {
        return Ok(());
    }
    say(format_args!(
        "changes that exist only on {} will be missing; if such a machine returns, they are set aside for a week",
        silent.join(", ")
    ));
    if cli::confirms("continue without these machines?") {
        Ok(())
    } else {
        Err(Failure::new("nothing was changed"))
    }
}

/// Returns the leader's data directory if this cluster member is currently the leader.
pub(crate) fn first_here(state: &State) -> Outcome<Option<State>> {
    let copy = State::at(&state.path.join(COPY)).map_err(|error| Failure::at("find", &state.path, &error))?;
    Ok(Some(copy).filter(|copy| copy.path.join(LEADS).exists()))
}

/// Returns whether this machine belongs to a Raft cluster, as opposed to a cluster that uses the older
/// protocol.
pub(crate) fn keeps_record(state: &State) -> bool {
    state.path.join(COPY).join(RECORD).exists()
}

/// Polls until the condition holds. On a timeout, fails with the message `missing` and the end of the log.
fn await_start(state: &State, missing: &str, has_begun: impl Fn() -> Outcome<bool>) -> Outcome<()> {
    let began = Instant::now();
    while !has_begun()? {
        if began.elapsed() > START_LIMIT {
            let (log, tail) = (state.log_file(), state.log_tail(0));
            return Err(Failure::new(format!("{missing}; the log {} ends with:{tail}", log.display())));
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// Fails if the current leader responds, because two leaders would make diverging changes.
fn refuse_living(state: &State, host: &str) -> Outcome<()> {
    let first = Identity::of(&state.path).and_then(|identity| Address::machine(host, identity));
    let first = first.map_err(|error| Failure::new(error.to_string()))?;
    if (0..TRIES).any(|_| first.answers()) {
        return Err(Failure::new(format!(
            "the leader is responding ({host}), so there is nothing to recover"
        )));
    }
    Ok(())
}

fn look_at_copy(state: &State, copy: &State) -> Outcome<()> {
    if keeps_record(state) && copy.path.join(SITE).exists() {
        return Ok(());
    }
    let epochs = std::fs::read(copy.path.join("meta/KOSFS-EPOCHS")).ok();
    let epochs = epochs.and_then(|text| serde_json::from_slice::<Value>(&text).ok());
    if epochs.is_some_and(|epochs| epochs["unfinished"] == false) && copy.path.join(SITE).exists() {
        return Ok(());
    }
    let what = "has no complete metadata replica; run `kos recover` on another machine that stores data";
    Err(Failure::new(format!("{} {what}", state.path.display())))
}
