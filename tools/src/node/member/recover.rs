//! `kos recover`: forces this machine to become the leader after the cluster has lost its quorum. The command
//! refuses to run while a leader responds.
//!
//! It first chooses the metadata to continue from: the newest reachable replica (see `survey`) or a backup.
//! It then writes a request file that tells the local node to become the leader.
//!
//! The node obeys the request only while the command is still running. A failed command may leave the file
//! behind, and that file must have no effect when the node next starts.

mod survey;

use crate::cli::{self, Exit, Failure, Outcome, print_line};
use crate::node::backup;
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::node::encryption;
use crate::node::member::local_metadata::uses_raft;
use crate::node::member::membership::LocalMembership;
use crate::process::daemon::DaemonProcess;
use crate::process::notify::ProgressDeadline;
use kos_rpc::cluster_files::{CLUSTER_FILES, REPLICA_DIR};
use kos_rpc::{Address, CertificateAuthority, Identity};
use kos_types::state_files::{FORCE_TAKEOVER_MARKER, LEADER_MARKER};
use serde_json::Value;
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

/// The number of attempts to reach the leader, so that one lost packet does not make it appear dead.
const TRIES: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

pub(crate) fn run(args: &cli::Recover) -> Outcome {
    encryption::unlock_node(&args.place)?;
    let data_dir = DataDir::primary(&args.place)?;
    let joined = if data_dir.condition()? == DataDirCondition::Initialized {
        LocalMembership::load(&data_dir)?
    } else {
        None
    };
    let joined = joined.filter(LocalMembership::stores_data).ok_or_else(|| {
        let what = "does not store data for a cluster of several machines, so there is nothing to recover";
        Failure::new(format!("{} {what}", data_dir.path.display()))
    })?;
    let _lock = data_dir.lock()?;
    refuse_if_leader_alive(&data_dir, joined.host())?;
    let replica_dir = DataDir::resolve(&data_dir.path.join(REPLICA_DIR))
        .map_err(|error| Failure::io("find", &data_dir.path, &error))?;
    let replicas = if uses_raft(&data_dir) { survey::run(&data_dir) } else { Ok(Vec::new()) };
    let source = if args.from_backup {
        // If listing the metadata replicas fails, print the error and restore the backup anyway. The listing
        // can fail because this machine's cluster state is unreadable, and the restore repairs that state.
        let replicas = replicas.inspect_err(|failure| cli::print_error(&failure.message)).unwrap_or_default();
        if let Some(other) = replicas.iter().find(|replica| replica.is_newest && !replica.is_own) {
            let advice = "has a metadata replica; run kos recover without --from-backup";
            return Err(Failure::new(format!("{} {advice}", other.name())));
        }
        replicas.iter().for_each(|replica| print_line(replica.describe()));
        backup::confirm(&data_dir)?;
        String::new()
    } else {
        let replicas = replicas?;
        if !replicas.iter().any(|replica| replica.is_newest && !replica.is_own) {
            if let Some(backup) = backup::describe_fallback(&data_dir) {
                return Err(Failure::new(backup::advice_to_recover(&backup)));
            }
            check_replica_complete(&data_dir, &replica_dir)?;
        }
        if uses_raft(&data_dir) { confirm(&replicas)? } else { String::new() }
    };
    // Check the leader again, because it may have come back while the user was being asked to confirm.
    if io::stdin().is_terminal() {
        refuse_if_leader_alive(&data_dir, joined.host())?;
    }
    joined.stop_node(&data_dir)?;
    if args.from_backup {
        backup::restore(&data_dir)?;
    }
    let request = if uses_raft(&data_dir) {
        write_request(&replica_dir, &source)
            .map(Some)
            .map_err(|error| Failure::io("write to", &replica_dir.path, &error))
    } else {
        let option = if args.from_backup { "--accept-loss" } else { "--without-quorum" };
        crate::node::member::migrate(&data_dir, Some(option)).map(|()| None)
    };
    let started = joined.start_node(&data_dir);
    let _request = request?;
    let is_leader = || Ok(replica_dir.path.join(LEADER_MARKER).exists());
    if let Err(mut failure) =
        started.and_then(|()| await_start(&data_dir, "this machine did not become the leader", is_leader))
    {
        if !replica_dir.path.join(FORCE_TAKEOVER_MARKER).exists() {
            failure
                .message
                .push_str("\nkos: the recovery is recorded; this machine leads once its node starts");
        }
        return Err(failure);
    }
    print_line("this machine is now the leader; the other machines that store data reconnect automatically");
    Ok(Exit::Done)
}

/// Writes the request file that tells the local node to become the leader. `source` is the name of the node
/// whose metadata replica is to be used.
///
/// Returns the open, locked file. The request is valid only until that file is closed.
fn write_request(replica_dir: &DataDir, source: &str) -> io::Result<File> {
    replica_dir.write(FORCE_TAKEOVER_MARKER, source.as_bytes())?;
    let request = File::options().write(true).open(replica_dir.path.join(FORCE_TAKEOVER_MARKER))?;
    request.lock()?;
    Ok(request)
}

/// Tells the user which replica the cluster will continue from, and returns the name of its node. If some
/// replicas are unreachable and stdin is a terminal, asks whether to continue without them.
fn confirm(replicas: &[survey::SurveyedReplica]) -> Outcome<String> {
    replicas.iter().for_each(|replica| print_line(replica.describe()));
    let newest = replicas.iter().find(|replica| replica.is_newest);
    let newest = newest.ok_or_else(|| Failure::new("no reachable machine has a usable metadata replica"))?;
    print_line(format_args!("the newest reachable replica is on {}", newest.name()));
    let unreachable: Vec<_> =
        replicas.iter().filter(|replica| !replica.answers).map(survey::SurveyedReplica::name).collect();
    if unreachable.is_empty() {
        return Ok(newest.node.clone());
    }
    print_line(format_args!(
        "changes that exist only on {} will be missing; if such a machine returns, they are set aside for a week",
        unreachable.join(", ")
    ));
    if cli::confirms("continue without these machines?") {
        Ok(newest.node.clone())
    } else {
        Err(Failure::new("nothing was changed"))
    }
}

/// Polls until the callback `has_started` returns true. On a timeout, fails with the message given in
/// `missing`, followed by the last lines of the node's log.
fn await_start(data_dir: &DataDir, missing: &str, has_started: impl Fn() -> Outcome<bool>) -> Outcome<()> {
    let mut deadline = ProgressDeadline::new(START_TIMEOUT);
    while !has_started()? {
        deadline.report("the node to start");
        if deadline.has_expired(|| Some(DaemonProcess::find_store(data_dir).ok()??.pid)) {
            let (log, tail) = (data_dir.log_file(), data_dir.log_tail(0));
            return Err(Failure::new(format!("{missing}; the log {} ends with:{tail}", log.display())));
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// Fails if the current leader responds, because two leaders would make diverging changes.
fn refuse_if_leader_alive(data_dir: &DataDir, host: &str) -> Outcome<()> {
    let leader = Identity::load(&data_dir.path).and_then(|identity| Address::cluster(host, identity));
    let leader = leader.map_err(|error| Failure::new(error.to_string()))?;
    if (0..TRIES).any(|_| leader.is_reachable()) {
        return Err(Failure::new(format!(
            "the leader is responding ({host}), so there is nothing to recover"
        )));
    }
    Ok(())
}

fn check_replica_complete(data_dir: &DataDir, replica_dir: &DataDir) -> Outcome<()> {
    // Check whether this machine has the cluster's keys. They can be stored in two forms. A follower keeps
    // them in one archive, while the most recent leader keeps them as separate files.
    let has_keys =
        replica_dir.path.join(CLUSTER_FILES).exists() || CertificateAuthority::exists_in(&replica_dir.path);
    if uses_raft(data_dir) && has_keys {
        return Ok(());
    }
    let epochs = std::fs::read(replica_dir.path.join("meta/KOSFS-EPOCHS")).ok();
    let epochs = epochs.and_then(|text| serde_json::from_slice::<Value>(&text).ok());
    if epochs.is_some_and(|epochs| epochs["unfinished"] == false) && has_keys {
        return Ok(());
    }
    let what = "has no complete metadata replica; run `kos recover` on another machine that stores data";
    Err(Failure::new(format!("{} {what}", data_dir.path.display())))
}
