//! The machines of one run: starting and stopping them, and waiting for the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{ClusterMachine, ClusterState, MachineDetails, MachineRole, VERSION};
use kos_types::{Error, NodeId, lock};

use crate::client::{Server, Workload};
use crate::disk::Disk;
use crate::network::{Conditions, Switch};
use crate::oracle::{Invariant, Oracle, Outcome, Stats, Violation};
use crate::process::Process;
use crate::schedule::{Stop, Target};

/// The timeout for every wait that must succeed. A healthy run needs only a few seconds.
pub(crate) const DEADLINE: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(25);

pub(crate) struct Cluster {
    name: String,
    started: Instant,
    pub(crate) nodes: BTreeSet<NodeId>,
    pub(crate) disks: BTreeMap<NodeId, Disk>,
    pub(crate) processes: BTreeMap<NodeId, Process>,
    /// The ID and an early disk image of the machine that started the cluster. The image was taken while that
    /// machine was the only Raft voter.
    pub(crate) founder: Option<(NodeId, Disk)>,
    /// How long the cluster may take to become healthy again.
    pub(crate) deadline: Duration,
    switch: Arc<Switch>,
    workload: Arc<Workload>,
    /// A log of the run's steps, which is included in the report if an invariant is violated.
    timeline: String,
}

impl Cluster {
    /// Starts a cluster and waits until it is healthy.
    pub(crate) fn start(name: &str, machines: u16) -> Outcome<Self> {
        let nodes: BTreeSet<NodeId> = (1..=machines).map(NodeId).collect();
        let about = MachineDetails { speaks: VERSION, ..MachineDetails::default() };
        let mut record = ClusterState::new(1, NodeId::FIRST, "1".to_owned(), about.clone());
        for node in nodes.iter().skip(1) {
            let machine =
                ClusterMachine { key: node.0.to_string(), state: MachineRole::Member, about: about.clone() };
            record.machines.insert(*node, machine);
        }
        let mut cluster = Self {
            name: name.to_owned(),
            started: Instant::now(),
            disks: nodes.iter().map(|node| (*node, Disk::new())).collect(),
            nodes,
            processes: BTreeMap::new(),
            founder: None,
            deadline: DEADLINE,
            switch: Arc::new(Switch::new()),
            workload: Arc::default(),
            timeline: String::new(),
        };
        cluster.bootstrap(NodeId::FIRST, &record)?;
        Ok(cluster)
    }

    /// Bootstraps a cluster on `node`, saves an image of that machine's disk, and lets the other machines
    /// join.
    pub(crate) fn bootstrap(&mut self, node: NodeId, record: &ClusterState) -> Outcome {
        self.start_machine(node)?;
        self.server(node).replica.bootstrap(record).map_err(|e| self.failure(node, &e))?;
        self.await_service()?;
        self.stop_machine(node, Stop::Kill)?;
        self.founder = Some((node, self.disks[&node].image()));
        self.heal()?;
        self.await_health()
    }

    /// Ends all faults, checks that the replicas converge, and stops the cluster.
    pub(crate) fn finish(mut self) -> Outcome<Stats> {
        self.heal()?;
        self.await_health()?;
        self.workload.is_finished.store(true, Ordering::SeqCst);
        self.wait("equal replicas", |cluster| {
            let replicas: Vec<_> = cluster.servers().map(Server::keys).collect();
            replicas.iter().all(|keys| keys.is_ok() && *keys == replicas[0])
        })?;
        self.stop_all(Stop::Kill)?;
        self.verdict()?;
        let stats = self.oracle().stats;
        println!("{} took {:.1?}: {stats:?}", self.name, self.started.elapsed());
        Ok(stats)
    }

    pub(crate) fn oracle(&self) -> MutexGuard<'_, Oracle> {
        lock(&self.workload.oracle)
    }

    pub(crate) fn network(&self) -> MutexGuard<'_, Conditions> {
        lock(&self.switch.conditions)
    }

    pub(crate) fn server(&self, node: NodeId) -> &Server {
        &self.processes[&node].server
    }

    fn servers(&self) -> impl Iterator<Item = &Server> {
        self.processes.values().map(|process| &*process.server)
    }

    /// Returns the running machine that `target` selects. If there is no leader, an arbitrary machine is
    /// treated as the leader.
    pub(crate) fn choose(&self, target: Target) -> NodeId {
        let leader = self.servers().max_by_key(|server| *lock(&server.term)).expect("a machine runs").node;
        let followers: Vec<NodeId> = self.processes.keys().copied().filter(|node| *node != leader).collect();
        match target {
            Target::Follower(index) if !followers.is_empty() => followers[index % followers.len()],
            _ => leader,
        }
    }

    pub(crate) fn start_machine(&mut self, node: NodeId) -> Outcome {
        self.note(&format!("start {node:?}"));
        let process = Process::start(node, &self.disks[&node].path(), &self.switch, &self.workload);
        self.processes.insert(node, process.map_err(|e| self.failure(node, &e))?);
        Ok(())
    }

    pub(crate) fn stop_machine(&mut self, node: NodeId, stop: Stop) -> Outcome {
        self.note(&format!("{stop:?} of {node:?}"));
        let process = self.processes.remove(&node).expect("the machine runs");
        process.stop(stop == Stop::Shutdown).map_err(|e| self.failure(node, &e))?;
        // Give the machine a fresh copy of its directory to restart from. The stopped process may still write
        // to the old directory, and that must not affect the next process.
        let disk = self.disks[&node].image();
        if let Stop::PowerCut(spared) = stop {
            disk.cut_power(spared);
            self.oracle().power_cut();
        }
        self.disks.insert(node, disk);
        Ok(())
    }

    /// Crashes all machines at the same moment.
    pub(crate) fn stop_all(&mut self, stop: Stop) -> Outcome {
        self.processes.values().for_each(|process| process.port.close());
        let running: Vec<NodeId> = self.processes.keys().copied().collect();
        running.into_iter().try_for_each(|node| self.stop_machine(node, stop))
    }

    /// Repairs the network and starts all machines that are down.
    pub(crate) fn heal(&mut self) -> Outcome {
        self.note("heal");
        *self.network() = Conditions::default();
        let down: Vec<NodeId> =
            self.nodes.iter().copied().filter(|node| !self.processes.contains_key(node)).collect();
        down.into_iter().try_for_each(|node| self.start_machine(node))
    }

    /// Waits until the clients complete a new synced write and then a new read. Returns false if either takes
    /// longer than `limit`.
    pub(crate) fn serves_within(&self, limit: Duration) -> Outcome<bool> {
        let since = self.oracle().now();
        if !self.poll(limit, |cluster| cluster.oracle().last_synced_write > since)? {
            return Ok(false);
        }
        let since = self.oracle().now();
        self.poll(limit, |cluster| cluster.oracle().last_read > since)
    }

    pub(crate) fn await_service(&self) -> Outcome {
        if self.serves_within(self.deadline)? { Ok(()) } else { Err(self.timeout("service")) }
    }

    /// Waits until the cluster is healthy and serves requests. Healthy means that every machine sees all
    /// machines as voters and as in sync.
    pub(crate) fn await_health(&self) -> Outcome {
        let is_healthy = |cluster: &Self| {
            let record = cluster.server(cluster.choose(Target::Leader)).replica.cluster_state();
            record.as_ref().is_some_and(|record| record.in_sync == cluster.nodes)
                && cluster
                    .servers()
                    .all(|one| one.replica.cluster_state() == record && one.replica.voters() == cluster.nodes)
        };
        self.wait("all replicas to be in sync", is_healthy)?;
        self.await_service()?;
        self.wait("all replicas to stay in sync", is_healthy)
    }

    pub(crate) fn wait(&self, what: &str, is_done: impl Fn(&Self) -> bool) -> Outcome {
        if self.poll(self.deadline, is_done)? { Ok(()) } else { Err(self.timeout(what)) }
    }

    /// Polls until `is_done` returns true, or returns false after `limit`. Fails as soon as an invariant is
    /// violated.
    pub(crate) fn poll(&self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> Outcome<bool> {
        let until = Instant::now() + limit;
        loop {
            let is_done = is_done(self);
            self.verdict()?;
            if is_done || Instant::now() >= until {
                return Ok(is_done);
            }
            thread::sleep(POLL);
        }
    }

    pub(crate) fn note(&mut self, event: &str) {
        let leader = self.servers().max_by_key(|server| *lock(&server.term)).map(view).unwrap_or_default();
        let time = self.started.elapsed().as_secs_f64();
        writeln!(self.timeline, "{time:7.2} s  {event}  [{leader}]").expect("writes to a string");
    }

    pub(crate) fn verdict(&self) -> Outcome {
        let verdict = self.oracle().verdict();
        verdict.map_err(|Violation { invariant, details }| self.violation(invariant, &details))
    }

    fn timeout(&self, what: &str) -> Violation {
        self.violation(Invariant::ClusterHeals, &format!("waited {:?} for {what}", self.deadline))
    }

    fn failure(&self, node: NodeId, error: &Error) -> Violation {
        self.violation(Invariant::MembersWork, &format!("{node:?}: {error}"))
    }

    fn violation(&self, invariant: Invariant, details: &str) -> Violation {
        let views = self.servers().map(view).collect::<Vec<_>>().join("\n");
        Violation { invariant, details: format!("{details}\n{}:\n{}{views}", self.name, self.timeline) }
    }
}

impl Drop for Cluster {
    /// Stops any processes that are still running, as happens when a run fails early.
    fn drop(&mut self) {
        self.processes.values().for_each(|process| process.port.close());
        for (node, process) in std::mem::take(&mut self.processes) {
            if let Err(e) = process.stop(false) {
                eprintln!("{}: cannot stop {node:?}: {e}", self.name);
            }
        }
    }
}

fn view(server: &Server) -> String {
    let numbers = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|node| node.0).collect::<Vec<_>>();
    let in_sync = server.replica.cluster_state().map(|record| numbers(&record.in_sync)).unwrap_or_default();
    let (term, voters) = (*lock(&server.term), numbers(&server.replica.voters()));
    let role = term.map_or_else(|| "does not lead".to_owned(), |term| format!("leads term {term}"));
    format!("{:?} {role}, in sync {in_sync:?}, voters {voters:?}", server.node)
}
