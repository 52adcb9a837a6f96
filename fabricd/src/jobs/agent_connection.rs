//! The leader's side of the connection to an agent, the process that runs job tasks on a machine.
//!
//! A closed connection does not mean that the agent's tasks are lost, because the agent may reconnect. The
//! tasks count as lost only when they can no longer be running:
//!
//! - For an agent on the leader's machine, that is when the agent's lock file is unlocked.
//! - For a remote agent, that is when the agent's lease expires. The agent's launcher process has stopped the
//!   tasks by then.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_kernels::{Attempt, AttemptCommand, Executor, ExecutorEvent, Task};
use kos_rpc::{AgentConnection, AgentSendQueue};
use kos_types::{Error, Kind, Result};

use super::agent_protocol::{
    AgentInfo, AgentMessage, Json, LeaderMessage, LeaderMessageResult, PublicAddresses, Routes, idle_timeout,
    lease,
};
use super::workers::{WorkerExecutor, Workers};

/// Registers an agent from its first message ([`AgentInfo`]), and serves the connection until it closes. The
/// `lease_remaining` callback returns the time left on this machine's leadership lease.
///
/// # Errors
/// If the agent is rejected, or the connection fails.
pub fn serve(
    workers: &Workers,
    connection: &AgentConnection,
    lease_remaining: &dyn Fn() -> Duration,
) -> Result<()> {
    let is_remote = connection.is_remote();
    let (id, outbox) = match register(workers, connection, lease(is_remote, lease_remaining())) {
        Ok(joined) => joined,
        Err(e) => {
            connection.send(&Json(LeaderMessageResult::Err((e.kind(), e.to_string()))))?;
            // `Busy` is temporary and the agent retries, so it is not reported as an error.
            return if e.kind() == Kind::Busy { Ok(()) } else { Err(e) };
        }
    };
    let mut last_contact = Instant::now();
    let served = connection.listen(Some(idle_timeout(is_remote)), |Json(message)| {
        last_contact = Instant::now();
        match message {
            AgentMessage::Renew(at) => {
                let lease = lease(is_remote, lease_remaining());
                if is_remote && lease.is_zero() {
                    // The leader's lease has expired. Disconnect, so that the agent searches for the current
                    // leader.
                    outbox.close();
                }
                outbox.send(Json(Ok(LeaderMessage::Renewed(at, lease))));
            }
            AgentMessage::Ended(ended) => workers.report(id, ExecutorEvent::Ended(ended)),
            AgentMessage::Gone => workers.report(id, ExecutorEvent::Gone),
            AgentMessage::Switching => workers.report_switch(id),
            AgentMessage::Serving(serving) => workers.set_service_report(id, serving),
            AgentMessage::InUse(in_use) => workers.set_usage(id, in_use),
            AgentMessage::Devices(devices) => workers.set_devices(id, devices),
        }
    });
    // Close the queue of outgoing messages first. The agent must receive no more commands once its tasks can
    // be reassigned.
    outbox.close();
    // Start the grace period in which the agent may reconnect. If the connection timed out, the period counts
    // from the agent's last message. Otherwise it counts from now.
    //
    // Without a timeout, an old last message does not prove that the agent was silent. The leader's own
    // process may have been paused, and the agent may have closed the connection during that pause.
    let has_timed_out = served.as_ref().is_err_and(|e| e.kind() == Kind::TimedOut);
    workers.disconnected(id, if has_timed_out { last_contact } else { Instant::now() });
    served
}

type AgentOutbox = AgentSendQueue<Json<LeaderMessageResult>>;

fn register(workers: &Workers, connection: &AgentConnection, lease: Duration) -> Result<(u64, AgentOutbox)> {
    let Json(info) = connection.receive::<Json<AgentInfo>>()?;
    if info.name.is_empty() || info.name.contains(['/', '\0']) {
        return Err(Error::new(
            Kind::Invalid,
            format!("invalid agent name {:?}: it must be usable as a directory name", info.name),
        ));
    }
    if info.devices.is_none() {
        return Err(kos_types::version::too_old(format_args!("the job agent {}", info.name)));
    }
    workers.record_claims(&info);
    if lease.is_zero() {
        return Err(Error::new(Kind::Busy, "this node may no longer be the leader"));
    }
    let outbox = connection.outbox()?;
    let is_remote = connection.is_remote();

    let id = workers.register(info, is_remote, connection.endpoints(), || {
        outbox.send(Json(Ok(LeaderMessage::Welcome(lease))));
        outbox.send(Json(Ok(LeaderMessage::WatchDevices)));
        outbox.send(Json(Ok(LeaderMessage::Measure)));
        Arc::new(AgentExecutor { outbox: outbox.clone(), is_remote })
    })?;
    Ok((id, outbox))
}

/// Executes tasks by sending commands to a connected agent.
///
/// When this executor is dropped, an agent on the leader's machine is told to exit. A remote agent keeps
/// running and waits for the next leader.
///
/// The connection is closed if its send queue fills up. Callers must therefore limit the queued messages to a
/// few per task slot. An agent has one slot for each task that it can run concurrently.
struct AgentExecutor {
    outbox: AgentOutbox,
    is_remote: bool,
}

impl AgentExecutor {
    fn send(&self, message: LeaderMessage) {
        self.outbox.send(Json(Ok(message)));
    }
}

impl Executor for AgentExecutor {
    fn start(&self, task: &Task) -> Result<()> {
        self.send(LeaderMessage::Start(Box::new(task.clone())));
        Ok(())
    }

    fn stop(&self, attempt: Attempt, how: AttemptCommand) -> Result<()> {
        self.send(LeaderMessage::Stop(attempt, how));
        Ok(())
    }

    fn recorded(&self, attempt: Attempt) {
        self.send(LeaderMessage::Recorded(attempt));
    }
}

impl WorkerExecutor for AgentExecutor {
    fn send_public_addresses(&self, addresses: PublicAddresses) {
        self.send(LeaderMessage::Listen(addresses));
    }

    fn send_routes(&self, routes: Routes) {
        self.send(LeaderMessage::Services(routes));
    }
}

impl Drop for AgentExecutor {
    fn drop(&mut self) {
        if !self.is_remote {
            self.send(LeaderMessage::Leave);
        }
    }
}
