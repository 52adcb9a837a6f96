//! The protocol between agents and the leader, and the lease timing that both follow.
//!
//! The two sides may run different versions, because an upgrade does not restart busy agents. Messages are
//! therefore JSON, and unknown fields are ignored. Fields may only be added, with a default, and a new
//! message is sent only to a peer that is known to understand it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kos_core::job::spec::SLURM_STEPS;
use kos_kernels::{Attempt, AttemptCommand, Ended, Gpu, LiveUsage, Task};
use kos_types::detection_time;
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The exit status that is recorded when a task's worker is lost, or when the task's output is lost. It
/// equals the status of a process killed by SIGKILL.
pub const EXIT_LOST: i32 = 128 + 9;
/// If some of a task's output may be lost, the agent reports an exit reason that starts with this text.
pub const OUTPUT_LOST: &str = "its output may be incomplete";

/// If a task failed because its GPU is faulty, the agent reports an exit reason that starts with this text.
pub const GPU_LOST: &str = "its GPU is out of service";

/// The capabilities that every agent announces when it registers. A leader of release 0.4.0 checks each of them.
pub const FEATURES: [&str; 8] = [
    "site",
    SLURM_STEPS,
    "registries",
    "empty-dirs",
    "public-addresses",
    "fetchers",
    "signatures",
    "private-fetchers",
];

/// The interval at which an agent renews its lease.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// An agent starts stopping its tasks this long before its lease expires.
pub const LEASE_MARGIN: Duration = Duration::from_millis(500);
/// Idle timeout for an agent on the leader's machine. If the agent sends nothing for this long, the leader
/// drops the connection.
const COLOCATED_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The length of the lease for an agent that is not on the leader's machine. The agent may run its tasks for
/// this long without a renewal.
///
/// The goal is to restart a dead machine's jobs elsewhere within ten seconds, even if the dead machine was
/// the leader. In that case, electing a new leader takes two seconds. The new leader then waits this long for
/// the old leases to expire.
const REMOTE_LEASE: Duration = Duration::from_secs(7);
/// Extra lease time for an agent on the leader's machine. The leader holds its role under a lease of its own.
/// The agent may keep running tasks for this long after the leader's lease has expired.
const COLOCATED_GRACE: Duration = Duration::from_secs(4);
/// Limits the lease of an agent on the leader's machine. That agent gets a lease of `min(time left on the
/// leader's lease, LEADER_LEASE_MAX) + COLOCATED_GRACE`.
const LEADER_LEASE_MAX: Duration = Duration::from_secs(3);

/// Returns how long an agent may send nothing before its connection counts as lost.
#[must_use]
pub fn idle_timeout(is_remote: bool) -> Duration {
    detection_time(if is_remote { REMOTE_LEASE } else { COLOCATED_IDLE_TIMEOUT })
}

/// Returns the length of the lease to grant to an agent. The agent may run its tasks for that long, even if
/// this leader fails. The `lease_remaining` argument is how much longer this machine is guaranteed to be the
/// leader.
#[must_use]
pub fn lease(is_remote: bool, lease_remaining: Duration) -> Duration {
    match lease_remaining {
        Duration::ZERO => Duration::ZERO,
        _ if is_remote => REMOTE_LEASE,
        _ => lease_remaining.min(LEADER_LEASE_MAX) + COLOCATED_GRACE,
    }
}

/// Returns how long a new leader waits for an agent to reconnect. After the wait, the leader reassigns the
/// agent's tasks. The wait counts from the new leader's start.
///
/// The wait is the same for all agents, because the new leader does not know which of them were remote.
#[must_use]
pub fn takeover_wait() -> Duration {
    detection_time(REMOTE_LEASE)
}

/// A wrapper that sends a message as a JSON string inside the connection's binary encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Json<M>(pub M);

impl<M: Serialize> Serialize for Json<M> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        serde_json::to_string(&self.0).map_err(S::Error::custom)?.serialize(to)
    }
}

impl<'de, M: DeserializeOwned> Deserialize<'de> for Json<M> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        serde_json::from_str(&String::deserialize(from)?).map(Self).map_err(D::Error::custom)
    }
}

/// An agent's registration message: its identity, resources, capabilities and current attempts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentInfo {
    /// The agent's name, which is unique among the connected agents.
    pub name: String,
    /// The agent's process ID.
    pub pid: u32,
    /// The kosfs mount point on the agent's machine.
    pub mount: PathBuf,
    /// The resources that the agent offers.
    pub machine: WorkerResources,
    /// Labels that jobs can use as placement constraints, such as `host` and `arch`.
    pub labels: BTreeMap<String, String>,
    /// Whether `kos-kernel`, which runs compute kernels, is installed on the agent's machine.
    pub has_kernels: bool,
    /// Always true, like `has_ranks`, `has_services` and `measures`. Only a leader of release 0.4.0 reads them.
    #[serde(default)]
    pub has_images: bool,
    #[serde(default)]
    pub has_ranks: bool,
    #[serde(default)]
    pub has_services: bool,
    /// The names from [`FEATURES`] that this agent supports. The scheduler treats them as node labels.
    #[serde(default)]
    pub features: Vec<String>,
    #[serde(default)]
    pub measures: bool,
    /// Whether the agent checks a task's output itself. Such an agent flushes its mount and looks for lost
    /// writes before it reports that the task has exited.
    #[serde(default)]
    pub verifies_output: bool,
    /// The state of the machine's devices at registration. Agents of release 0.1.0 send none, and are refused.
    #[serde(default)]
    pub devices: Option<DeviceStatus>,
    /// The attempts that have a fraction of a GPU, each with the ID that the scheduler gave to that GPU.
    #[serde(default)]
    pub shared_gpus: Vec<(Attempt, u32)>,
    /// The agent's attempts (task executions), each with the total time for which it has been frozen. A
    /// finished attempt stays in this list until the leader has acknowledged its result.
    pub running: Vec<(Attempt, Duration)>,
}

impl AgentInfo {
    /// Whether the agent is older than release 0.4.0, and could thus ignore a task's sandbox or signature. It finishes
    /// its tasks, gets no new ones, and upgrades itself once it is idle.
    pub(crate) fn is_outdated(&self) -> bool {
        !FEATURES.iter().all(|wanted| self.features.iter().any(|feature| feature == wanted))
    }
}

/// The resources that a worker offers to the scheduler.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerResources {
    /// The IDs of the CPU cores.
    pub cores: Vec<usize>,
    /// Bytes of memory.
    pub mem_bytes: u64,
    /// The name and the size in bytes of each disk.
    pub disks: Vec<(String, u64)>,
    /// The GPUs that can be assigned to tasks.
    pub gpus: Vec<Gpu>,
    /// The network bandwidth in Mbit/s, or 0 if it is unknown.
    #[serde(default)]
    pub net_mbit: u32,
}

/// The current state of a worker's GPUs, RDMA ports and additional mounts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceStatus {
    /// The GPUs that must get no new tasks.
    pub gpus_out: Vec<GpuOutage>,
    /// The machine's RDMA ports.
    pub ports: Vec<RdmaPort>,
    /// True if an RDMA port is active and jobs may use it.
    pub has_rdma: bool,
    /// True if the agent is not permitted to lift the limit on locked memory.
    pub is_memlock_limited: bool,
    /// Why the worker must get no new tasks, if a kosfs mount that they may use is missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_mount: Option<String>,
    /// The part of the worker's memory that the memory tier may fill, and that jobs therefore cannot reserve.
    #[serde(default)]
    pub memory_tier_bytes: u64,
}

/// A GPU that is faulty or drained.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuOutage {
    /// The GPU's minor device number.
    pub minor: u32,
    /// The GPU's fault, or `None` if the GPU is only drained.
    pub fault: Option<String>,
    /// The attempts that still occupy the GPU.
    pub attempts: Vec<Attempt>,
}

impl GpuOutage {
    pub(crate) fn reason(&self) -> &str {
        self.fault.as_deref().unwrap_or("it is drained")
    }

    pub(crate) fn describe(&self, worker: &str) -> String {
        format!("GPU {} of {worker} takes no jobs: {}", self.minor, self.reason())
    }
}

/// One port of an RDMA adapter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RdmaPort {
    /// The adapter's name and the port's number, such as `mlx5_0/1`.
    pub name: String,
    /// The link's state, such as `active` or `down`.
    pub state: String,
    /// The link's speed, as Linux shows it.
    pub rate: String,
    /// `InfiniBand` or `Ethernet`.
    pub kind: String,
}

/// A message from an agent to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentMessage {
    /// Requests a lease renewal. Carries the current time on the agent's clock.
    Renew(Duration),
    /// An attempt ended.
    Ended(Ended),
    /// The agent is exiting, and all its tasks have stopped.
    Gone,
    /// The current state of the agent's service instances. Sent only after the leader has sent service
    /// routes.
    Serving(Serving),
    /// The current resource usage of each job on this agent. Sent only after `LeaderMessage::Measure`.
    InUse(Vec<(u64, LiveUsage)>),
    /// The state of the machine's devices has changed. Sent only after `LeaderMessage::WatchDevices`.
    Devices(DeviceStatus),
    /// The agent is idle, and starts no more attempts, because it is switching to another version.
    Switching,
}

/// An agent's report on its service instances and proxy ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serving {
    /// The agent's gateway port. Other agents connect to it to reach the service instances that run on this
    /// agent. `None` if the agent runs no service instance.
    pub gate: Option<u16>,
    /// The service instances that this agent runs. Each entry has the instance's health and a secret token.
    /// The agent's gateway forwards a connection to the instance only if it presents that token.
    pub copies: Vec<(Attempt, InstanceHealth, String)>,
    /// The service ports on which the agent failed to listen, each with the error.
    pub deaf: Vec<(u16, String)>,
    /// The TLS certificate fingerprint of the agent's gateway, the port through which other agents reach its
    /// service instances.
    #[serde(default)]
    pub fingerprint: Option<String>,
    /// The instances whose latest health check has failed or is overdue, each with the problem.
    #[serde(default)]
    pub check_errors: Vec<(Attempt, String)>,
}

/// The health of a service instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InstanceHealth {
    /// The instance has not passed a health check yet.
    Starting,
    /// The instance passes its health checks.
    Healthy,
    /// The instance was healthy, but now fails its health checks.
    Failing,
    /// The instance is draining, and its last connection has closed.
    Idle,
}

/// A routing table entry for one service instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceRoute {
    /// The attempt that runs the instance.
    pub attempt: Attempt,
    /// Whether and how the instance receives connections.
    pub way: RouteState,
    /// The TLS certificate fingerprint of the agent that runs the instance, or `None` if that agent's proxy
    /// has no TLS.
    #[serde(default)]
    pub fingerprint: Option<String>,
    /// True if the latest health check has failed or is overdue. Proxies then prefer other instances.
    #[serde(default)]
    pub is_suspect: bool,
}

/// Whether a service instance receives new connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RouteState {
    /// The instance accepts connections. The fields are its agent's proxy address, and the secret token to
    /// present there.
    Open(SocketAddr, String),
    /// The instance receives no new connections for now.
    Closed,
    /// The instance is being shut down, and will receive no new connections. Its agent tells the leader when
    /// the last open connection has closed.
    Leaving,
    /// The instance's agent has not reported to this leader yet, so proxies keep their previous route.
    Unknown,
}

/// The port of each service, with the routes to its instances.
pub type Routes = Vec<(u16, Vec<InstanceRoute>)>;

/// The public addresses that services request with `listen` in their job files. Each is paired with the
/// service's own port, which identifies the service.
pub type PublicAddresses = Vec<(SocketAddr, u16)>;

/// What the leader sends to an agent. `Ok` holds a normal message. `Err` means that the leader has rejected
/// the agent's registration.
pub type LeaderMessageResult = kos_rpc::AgentResponse<LeaderMessage>;

/// A message from the leader to a registered agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderMessage {
    /// Accepts the agent's registration, and carries the length of its first lease. The lease counts from the
    /// moment when the agent began to connect.
    Welcome(Duration),
    /// Renews the agent's lease. The first field echoes the timestamp in the agent's `Renew` request. The
    /// second field is the length of the lease, counted from that timestamp.
    Renewed(Duration, Duration),
    /// Starts an attempt of a task.
    Start(Box<Task>),
    /// Terminates, freezes, thaws or signals an attempt.
    Stop(Attempt, AttemptCommand),
    /// The attempt's result is stored in the metadata, so the agent can forget it.
    Recorded(Attempt),
    /// Tells the agent to stop all tasks and exit.
    Leave,
    /// Replaces the agent's routes for all services.
    Services(Routes),
    /// Asks the agent to report the resource usage of its jobs from now on.
    Measure,
    /// Replaces the public addresses at which the agent accepts clients of services.
    Listen(PublicAddresses),
    /// Asks the agent to report changes of its devices from now on.
    WatchDevices,
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Messages as the oldest agents send them. Such agents may still be running after an upgrade of the
    /// leader.
    const FROM_AGENT: [&str; 3] = [
        r#"{"Renew":{"secs":7,"nanos":5}}"#,
        r#"{"Ended":{"attempt":{"job":1,"task":2,"number":3},"exit":4,"reason":"why",
            "usage":{"cpu_ms":5,"mem_bytes":6,"read_bytes":7,"written_bytes":8}}}"#,
        r#""Gone""#,
    ];
    /// Messages as the oldest agents expect them. Those agents cannot parse a message that lacks any of these
    /// fields.
    const FROM_LEADER: [&str; 6] = [
        r#"{"Welcome":{"secs":9,"nanos":0}}"#,
        r#"{"Renewed":[{"secs":7,"nanos":5},{"secs":9,"nanos":0}]}"#,
        r#"{"Start":{"attempt":{"job":1,"task":2,"number":3},"argv":["/bin/true"],"env":[["A","b"]],"uid":4,"gid":5,
            "groups":[6],"cwd":"/c","stdout":"/o","stderr":"/e","home":"/h","user_home":null,"sandbox":"Full",
            "cpu_milli":7,"mem_bytes":8,"pids":9,"reads":["/r"],"writes":["/w"],"network":true,"gpu_count":1,
            "gpus":[{"minor":0,"uuid":"u","model":"m","mem_bytes":2}]}}"#,
        r#"{"Stop":[{"job":1,"task":2,"number":3},{"Tell":10}]}"#,
        r#"{"Recorded":{"job":1,"task":2,"number":3}}"#,
        r#""Leave""#,
    ];

    /// Whether `new` contains every field and value of `old`.
    fn contains(new: &Value, old: &Value) -> bool {
        match (new, old) {
            (Value::Object(new), Value::Object(old)) => {
                old.iter().all(|(key, old)| new.get(key).is_some_and(|new| contains(new, old)))
            }
            (Value::Array(new), Value::Array(old)) => {
                new.len() == old.len() && new.iter().zip(old).all(|(new, old)| contains(new, old))
            }
            _ => new == old,
        }
    }

    fn assert_compatible<M: Serialize + DeserializeOwned>(text: &str) {
        let old: Value = serde_json::from_str(text).expect(text);
        let read: M = serde_json::from_value(old.clone()).expect(text);
        let new = serde_json::to_value(read).expect("json");
        assert!(contains(&new, &old), "{new} lacks something of {old}");
    }

    #[test]
    fn messages_stay_compatible_with_older_agents() {
        FROM_AGENT.into_iter().for_each(assert_compatible::<AgentMessage>);
        FROM_LEADER.into_iter().for_each(assert_compatible::<LeaderMessage>);
    }

    /// A new leader must not restart a task elsewhere while the task's original agent may still have a valid
    /// lease.
    #[test]
    fn no_lease_outlives_the_wait_of_the_next_leader() {
        for lease_remaining in [1, 500, 3000, 9000].map(Duration::from_millis) {
            // The lease may have been renewed just before the new leader started.
            assert!(
                [true, false]
                    .into_iter()
                    .all(|is_remote| lease(is_remote, lease_remaining) <= takeover_wait())
            );
        }
        assert_eq!([true, false].map(|is_remote| lease(is_remote, Duration::ZERO)), [Duration::ZERO; 2]);
    }
}
