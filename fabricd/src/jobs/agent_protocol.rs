//! What agents and the daemon say to each other, and the times that both keep.
//!
//! The two may be of different versions, as an upgrade leaves agents alone. So messages are JSON, in which each reads what it
//! knows: fields are only added, with a default, and the other end is told nothing that it may not understand.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use kos_kernels::{Attempt, Ended, Gpu, InUse, Stop, Task};
use kos_types::detection_time;
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Exit status of an attempt that was lost with its worker or its output: as if SIGKILL had ended it.
pub const EXIT_LOST: i32 = 128 + 9;
/// The start of the reason with which an agent reports that an attempt's output may be incomplete.
pub const OUTPUT_LOST: &str = "its output may be incomplete";

/// Between two renewals.
pub const RENEWAL: Duration = Duration::from_secs(1);
/// So long before its lease is over an agent begins to stop what it runs.
pub const MARGIN: Duration = Duration::from_millis(500);
/// An agent beside the daemon that says nothing for so long has lost its connection.
const SILENCE: Duration = Duration::from_secs(3);
/// One of another machine may go on for so long after a renewal: a machine that dies has its jobs begun elsewhere within ten
/// seconds, also where that was the leader's: the next one begins two seconds later, and leaves them alone for as long.
const LEASE_FAR: Duration = Duration::from_secs(7);
/// One beside the daemon may go on for so long after another machine could lead.
const LEASE_REPLACED: Duration = Duration::from_secs(4);
/// What counts at most of the time for which no other machine can lead.
const LEADS_MAX: Duration = Duration::from_secs(3);

/// How long an agent may say nothing before its connection counts as lost.
#[must_use]
pub fn silence(is_far: bool) -> Duration {
    detection_time(if is_far { LEASE_FAR } else { SILENCE })
}

/// For how long after its renewal an agent may go on whatever becomes of this daemon, which leads for `leads_for` at least.
#[must_use]
pub fn lease(is_far: bool, leads_for: Duration) -> Duration {
    match leads_for {
        Duration::ZERO => Duration::ZERO,
        _ if is_far => LEASE_FAR,
        _ => leads_for.min(LEADS_MAX) + LEASE_REPLACED,
    }
}

/// How long, from its beginning, a daemon leaves the attempts of an agent alone that is not beside it. One that another daemon had
/// beside itself has gone on without since another machine could lead.
#[must_use]
pub fn wait_for(is_of_node: bool) -> Duration {
    detection_time(if is_of_node { LEASE_FAR } else { LEASE_REPLACED })
}

/// A message as it travels.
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

/// Who joins, and with what.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// Its name; no two have the same.
    pub name: String,
    /// Its process.
    pub pid: u32,
    /// Where jobs find their files there.
    pub mount: PathBuf,
    /// What it may use.
    pub machine: Machine,
    /// What else is to be known of it.
    pub labels: BTreeMap<String, String>,
    /// Whether the program that runs kernels is there.
    pub has_kernels: bool,
    /// Whether it gives tasks the image that they name: earlier programs ran them with the machine's files.
    #[serde(default)]
    pub has_images: bool,
    /// Whether it tells the parts of a program of each other.
    #[serde(default)]
    pub has_ranks: bool,
    /// Whether it runs services and leads to them: only then is it told of any.
    #[serde(default)]
    pub has_services: bool,
    /// Whether it measures what attempts use: only then is it asked for that.
    #[serde(default)]
    pub measures: bool,
    /// Whether it flushes its own mount before it reports an exit, and reports lost output itself.
    #[serde(default)]
    pub verifies_output: bool,
    /// Attempts that it runs, or whose ends may not be on record, and how long each stood still.
    pub running: Vec<(Attempt, Duration)>,
}

/// What a worker may use of its machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Numbers of the cores.
    pub cores: Vec<usize>,
    /// Bytes of memory.
    pub mem_bytes: u64,
    /// Disks, each with its bytes.
    pub disks: Vec<(String, u64)>,
    /// Its GPUs.
    pub gpus: Vec<Gpu>,
}

/// What an agent says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Said {
    /// It lives; the time is its own.
    Renew(Duration),
    /// An attempt ended.
    Ended(Ended),
    /// It runs no more, and all that it ran has ended.
    Gone,
    /// How its copies of services are now. Only a daemon that has told of services hears this.
    Serving(Serving),
    /// What the tasks of each job use there now. Only a daemon that has asked for it hears this.
    InUse(Vec<(u64, InUse)>),
}

/// What an agent has of services.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Serving {
    /// The port at which other agents reach its copies, while it has any.
    pub gate: Option<u16>,
    /// Those copies, each with the word that its gate asks for.
    pub copies: Vec<(Attempt, Health, String)>,
    /// Ports of addresses at which it cannot listen, and why.
    pub deaf: Vec<(u16, String)>,
}

/// How a copy of a service is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// It has never answered.
    Starting,
    /// It answers.
    Healthy,
    /// It has stopped to.
    Failing,
    /// It leaves, and its last connection has ended.
    Idle,
}

/// A copy of a service, as agents lead to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// Which one.
    pub attempt: Attempt,
    /// Whether it gets connections.
    pub way: Way,
}

/// Whether a copy gets connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Way {
    /// By the gate of its agent, with this word.
    Open(SocketAddr, String),
    /// No new ones for now.
    Closed,
    /// No new ones ever: its agent says when the last one has ended.
    Leaving,
    /// As before: its agent is yet to be heard.
    Unknown,
}

/// The port of each address, and the copies behind it.
pub type Routes = Vec<(u16, Vec<Route>)>;

/// What it is told; an error is why it is not let in.
pub type Answer = kos_rpc::Told<Told>;

/// What it is told once it is in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Told {
    /// It is let in, and may go on for so long from when it asked.
    Welcome(Duration),
    /// The same of a renewal, with the time that this had.
    Renewed(Duration, Duration),
    /// Begin an attempt.
    Start(Box<Task>),
    /// End an attempt.
    Stop(Attempt, Stop),
    /// The end of an attempt is on record.
    Recorded(Attempt),
    /// End all, and yourself.
    Leave,
    /// All services that there are now.
    Services(Routes),
    /// Say from now on what attempts use.
    Measure,
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// As agents of the first version say it, which may run when this program begins to.
    const SAID: [&str; 3] = [
        r#"{"Renew":{"secs":7,"nanos":5}}"#,
        r#"{"Ended":{"attempt":{"job":1,"task":2,"number":3},"exit":4,"reason":"why",
            "usage":{"cpu_ms":5,"mem_bytes":6,"read_bytes":7,"written_bytes":8}}}"#,
        r#""Gone""#,
    ];
    /// As they are told it: they understand nothing that lacks any of this.
    const TOLD: [&str; 6] = [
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

    /// Whether all that `old` says is in `new`, too.
    fn has(new: &Value, old: &Value) -> bool {
        match (new, old) {
            (Value::Object(new), Value::Object(old)) => {
                old.iter().all(|(key, old)| new.get(key).is_some_and(|new| has(new, old)))
            }
            (Value::Array(new), Value::Array(old)) => {
                new.len() == old.len() && new.iter().zip(old).all(|(new, old)| has(new, old))
            }
            _ => new == old,
        }
    }

    fn is_kept<M: Serialize + DeserializeOwned>(text: &str) {
        let old: Value = serde_json::from_str(text).expect(text);
        let read: M = serde_json::from_value(old.clone()).expect(text);
        let new = serde_json::to_value(read).expect("json");
        assert!(has(&new, &old), "{new} lacks something of {old}");
    }

    #[test]
    fn agents_of_earlier_versions_understand_and_are_understood() {
        SAID.into_iter().for_each(is_kept::<Said>);
        TOLD.into_iter().for_each(is_kept::<Told>);
    }

    /// Whoever leads next, and wherever: nobody begins an attempt while an agent may go on with it.
    #[test]
    fn no_lease_outlives_the_wait_of_the_next_leader() {
        for leads_for in [1, 500, 3000, 9000].map(Duration::from_millis) {
            // Here or elsewhere, it may begin right after the renewal.
            assert!(lease(true, leads_for) <= wait_for(true));
            // Elsewhere, as here the agent's lock tells.
            assert!(lease(false, leads_for) <= leads_for + wait_for(false));
        }
        assert_eq!([true, false].map(|is_far| lease(is_far, Duration::ZERO)), [Duration::ZERO; 2]);
    }
}
