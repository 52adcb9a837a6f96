//! The agent's side of the protocol with the leader: registration, lease renewal, reports and commands.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use kos_kernels::Executor as _;
use kos_kernels::launch::now;
use kos_rpc::{AgentConnection, ConnectError};
use kos_types::{Error, Kind, Result, detection_time};

use super::{Agent, AgentEvent, AssignedAttempt, DaemonLocation, LeaderLink, MOUNT_PROBE_TIMEOUT, remote};
use crate::agent_protocol::{
    AgentMessage, Json, LEASE_MARGIN, LeaderMessage, LeaderMessageResult, RENEWAL_INTERVAL,
};

/// The initial delay between attempts to connect to a local daemon.
const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(20);

/// The longest delay between two connection attempts. An agent that connects over the network always uses
/// this delay. An agent that connects to a local daemon starts with a shorter one.
const RECONNECT_DELAY_MAX: Duration = Duration::from_millis(200);

/// The timeout for the connection handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// If a remote leader does not respond within this time, the agent reconnects, because another machine may
/// have taken over.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Agent {
    /// Returns the delay before the next connection attempt. `since` is the time at which the agent lost its
    /// connection.
    pub(super) fn reconnect_delay(&self, since: Instant) -> Duration {
        if self.is_remote() {
            RECONNECT_DELAY_MAX
        } else {
            (since.elapsed() / 50).clamp(RECONNECT_DELAY_MIN, RECONNECT_DELAY_MAX)
        }
    }

    /// Tries once to connect to the leader and register. Returns an error only if the leader refuses the
    /// agent permanently. A temporary failure returns `Ok`.
    pub(super) fn connect(&mut self) -> Result<()> {
        let (requested_at, awaiting_since) = (now(), Some(Instant::now()));
        self.about.running =
            self.attempts.iter().map(|(&attempt, assigned)| (attempt, assigned.frozen_for())).collect();
        self.about.shared_gpus = self
            .attempts
            .iter()
            .filter_map(|(&attempt, assigned)| Some((attempt, assigned.shared_gpu?)))
            .collect();
        self.about.devices = Some(self.devices.status(&self.launcher.assigned_gpus()));
        let connection = match self.find_leader()? {
            Ok(connection) => Arc::new(connection),
            Err(ConnectError::NoServer(_) | ConnectError::Temporary(_)) => return Ok(()),
            Err(ConnectError::Permanent(e)) => return Err(e),
        };
        let (reader, events) = (Arc::clone(&connection), self.events.clone());
        let listen = move || {
            let ended =
                reader.listen(None, |Json(message)| drop(events.send(AgentEvent::FromLeader(message))));
            if let Err(e) = ended {
                kos_types::log!("fabricd: agent: {e}");
            }
            drop(events.send(AgentEvent::Closed));
        };
        let thread = thread::Builder::new().name("listen".into()).spawn(listen);
        thread.map_err(|e| Error::io("thread", &e))?;
        self.link = Some(LeaderLink {
            connection,
            requested_at,
            awaiting_since,
            has_services: false,
            serving: None,
            wants_usage: false,
            watches_devices: false,
        });
        Ok(())
    }

    /// Connects to the leader and sends the registration. The search can take long, and the launcher kills the tasks of
    /// a silent agent, so the launcher keeps getting messages in the meantime.
    fn find_leader(&self) -> Result<std::result::Result<AgentConnection, ConnectError>> {
        let server = &self.server;
        let hello = Json(&self.about);
        let (sender, outcome) = mpsc::channel();
        // The send fails only after the launcher has exited, which ends the agent.
        let search = move || {
            drop(sender.send(AgentConnection::connect(server, &hello, detection_time(HANDSHAKE_TIMEOUT))));
        };
        thread::scope(|scope| {
            let thread = thread::Builder::new().name("connect".into()).spawn_scoped(scope, search);
            thread.map_err(|e| Error::io("thread", &e))?;
            loop {
                match outcome.recv_timeout(RENEWAL_INTERVAL) {
                    Ok(connection) => return Ok(connection),
                    Err(RecvTimeoutError::Timeout) => self.apply_lease()?,
                    Err(RecvTimeoutError::Disconnected) => {
                        return Err(Error::new(Kind::Io, "the search for the leader failed"));
                    }
                }
            }
        })
    }

    /// Asks the leader to renew the agent's lease. Sends nothing while an earlier request is unanswered,
    /// because requests would pile up at a stalled leader. Closes the connection if a remote leader's answer
    /// is overdue.
    pub(super) fn renew(&mut self) -> Result<()> {
        self.renewed = Instant::now();
        let awaiting_since = self.link.as_ref().and_then(|link| link.awaiting_since);
        if awaiting_since.is_none() {
            self.send(AgentMessage::Renew(now()));
            self.link.iter_mut().for_each(|link| link.awaiting_since = Some(self.renewed));
        }
        if let Some(link) = self.link.as_ref().filter(|link| link.connection.is_remote())
            && awaiting_since.is_some_and(|since| since.elapsed() > detection_time(RESPONSE_TIMEOUT))
        {
            link.connection.close();
        }
        self.apply_lease()
    }

    /// Extends the agent's lease, and tells the launcher the new expiry time. A safety margin is subtracted
    /// from the given time. The lease is never shortened.
    fn extend_lease(&mut self, until: Duration) -> Result<()> {
        self.lease_expiry = self.lease_expiry.max(until.saturating_sub(LEASE_MARGIN));
        self.apply_lease()
    }

    fn apply_lease(&self) -> Result<()> {
        match &self.daemon {
            DaemonLocation::Colocated(colocated) if colocated.is_standalone() => self.launcher.lease(None),
            _ if self.lease_expiry.is_zero() => Ok(()),
            _ => self.launcher.lease(Some(self.lease_expiry)),
        }
    }

    /// Reports the state of the local service instances to the leader if it has changed.
    pub(super) fn report_services(&mut self) {
        let Some(link) = self.link.as_mut().filter(|link| link.has_services) else { return };
        let serving = self.services.report();
        if link.serving.as_ref() != Some(&serving) {
            link.serving = Some(serving.clone());
            self.send(AgentMessage::Serving(serving));
        }
    }

    /// Reports the state of the GPUs and RDMA ports to the leader if it has changed.
    pub(super) fn report_devices(&mut self) {
        let status = self.devices.status(&self.launcher.assigned_gpus());
        if self.link.as_ref().is_some_and(|link| link.watches_devices)
            && self.about.devices.as_ref() != Some(&status)
        {
            self.about.devices = Some(status.clone());
            self.send(AgentMessage::Devices(status));
        }
    }

    /// Sends a message to the leader. Without a leader the message is dropped; the agent reports its state
    /// again when it reconnects.
    pub(super) fn send(&self, report: AgentMessage) {
        if let Some(link) = self.link.as_ref().filter(|_| self.disconnected_since.is_none())
            && let Err(e) = link.connection.send(&Json(report))
        {
            kos_types::log!("fabricd: agent {}: {e}", self.about.name);
        }
    }

    pub(super) fn handle_message(&mut self, message: LeaderMessageResult) -> Result<()> {
        let message = match message {
            Ok(message) => message,
            // A previous agent with the same name is still exiting. The registration will be retried.
            Err((Kind::Busy, _)) => return Ok(()),
            Err((kind, why)) => return Err(Error::new(kind, why)),
        };
        match message {
            LeaderMessage::Welcome(lease) => {
                let Some(link) = &mut self.link else { return Ok(()) };
                link.awaiting_since = None;
                let requested_at = link.requested_at;
                self.extend_lease(requested_at + lease)?;
                // The `lapsed` field records that the agent's lease has expired. Clear it only if the new
                // lease is still valid.
                //
                // The new lease counts from when the agent began to connect. It may therefore have expired
                // already, if finding the leader took a long time.
                self.lapsed = self.lapsed.filter(|_| self.lease_expiry < now() + LEASE_MARGIN);
                self.disconnected_since = None;
                if let DaemonLocation::Remote(remote) = &self.daemon {
                    remote::clear_unavailable(&remote.state);
                }
                let ended = self.attempts.values().filter_map(|assigned| assigned.ended.clone());
                ended.for_each(|ended| self.send(AgentMessage::Ended(ended)));
            }
            LeaderMessage::Renewed(at, lease) => {
                self.link.iter_mut().for_each(|link| link.awaiting_since = None);
                self.extend_lease(at + lease)?;
                // If the lease expired before this renewal arrived, the tasks are frozen. The agent must
                // register again to learn which tasks may resume. Close the connection to trigger that
                // registration.
                if self.lapsed.is_some() && !lease.is_zero() {
                    self.link.iter().for_each(|link| link.connection.close());
                }
            }
            // Ignore the command to start a task, because the agent's lease has expired. The agent will
            // register again after its next lease renewal. The leader then learns that the task is not
            // running.
            LeaderMessage::Start(_) if self.lapsed.is_some() => {}
            LeaderMessage::Start(mut task) => {
                // If the mount has failed, exit without starting the task, so that the leader assigns it to
                // another worker.
                if let DaemonLocation::Remote(remote) = &mut self.daemon {
                    remote.mount.before_job(
                        self.attempts.values().any(|assigned| assigned.ended.is_none()),
                        MOUNT_PROBE_TIMEOUT,
                    )?;
                }
                self.attempts.insert(
                    task.attempt,
                    AssignedAttempt {
                        began: Some(Instant::now()),
                        uid: task.uid,
                        sees_host_mounts: task.sandbox != kos_types::Sandbox::Full,
                        needs_gpus: task.gpu_count > 0,
                        shared_gpu: task.gpu_share.map(|share| share.id),
                        ..AssignedAttempt::default()
                    },
                );
                if let Some(service) = &mut task.service {
                    self.services.start(task.attempt, service)?;
                    self.services.update_listeners(|| self.daemon.is_standalone());
                }
                self.devices.equip(&mut task)?;
                self.launcher.start(&task)?;
            }
            LeaderMessage::Stop(attempt, how) => {
                if let Some(assigned) = self.attempts.get_mut(&attempt) {
                    assigned.record_stop(how);
                }
                self.launcher.stop(attempt, how)?;
            }
            LeaderMessage::Recorded(attempt) => {
                self.attempts.remove(&attempt);
                self.launcher.recorded(attempt);
            }
            LeaderMessage::WatchDevices => self.link.iter_mut().for_each(|link| link.watches_devices = true),
            LeaderMessage::Services(routes) => {
                self.link.iter_mut().for_each(|link| link.has_services = true);
                self.services.set_routes(routes);
                self.services.update_listeners(|| self.daemon.is_standalone());
            }
            LeaderMessage::Listen(addresses) => self.services.set_public_addresses(addresses),
            LeaderMessage::Measure => self.link.iter_mut().for_each(|link| link.wants_usage = true),
            // The event loop handles this message by exiting.
            LeaderMessage::Leave => {}
        }
        Ok(())
    }
}
