//! Creates, starts, upgrades and stops the storage nodes (`fabricd --store`) on this machine.

use crate::cli::{Failure, Outcome, say};
use crate::daemon::{self, Daemon};
use crate::netns;
use crate::notify::Patience;
use crate::state::{Condition, State};
use crate::up::spawn;
use kos_rpc::{Authority, Cluster, Member};
use kos_types::NodeId;
use rustix::process::Signal;
use std::ffi::OsString;
use std::net::{TcpListener, TcpStream};
use std::process::Child;
use std::time::{Duration, Instant};

/// The subdirectory of the leader's data directory that holds the data directories of additional local nodes.
const DIR: &str = "nodes";
const START_LIMIT: Duration = Duration::from_secs(60);
const STOP_LIMIT: Duration = Duration::from_secs(60);
const CONNECT_LIMIT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);

/// Reads the cluster's member list from a data directory. The list is empty for a standalone node.
pub(crate) fn cluster(first: &State) -> Outcome<Cluster> {
    Cluster::of(&first.path).map_err(|error| Failure::new(error.to_string()))
}

pub(crate) fn write(first: &State, cluster: &Cluster) -> Outcome<()> {
    cluster.write(&first.path).map_err(|error| Failure::at("write to", &first.path, &error))
}

/// Returns the additional nodes on this machine, with their data directories.
pub(crate) fn here(first: &State) -> Outcome<Vec<(Member, State)>> {
    let at = |member: Member| {
        let path = member.state.clone()?;
        let state = State::at(&path).map_err(|error| Failure::at("find", &path, &error));
        Some(state.map(|state| (member, state)))
    };
    cluster(first)?.members.into_iter().filter_map(at).collect()
}

/// Loads or creates the cluster's certificate authority, and issues a certificate for node 1.
pub(crate) fn authority(first: &State) -> Outcome<Authority> {
    let made = Authority::of(&first.path)
        .and_then(|authority| authority.admit(NodeId::FIRST, &first.path).map(|()| authority));
    made.map_err(|error| Failure::at("read or make the certificates in", &first.path, &error))
}

/// Adds local nodes until the cluster has `wanted` nodes, including the leader. New nodes get network
/// namespaces if the existing local nodes have them, or if there are none yet and `in_namespaces` is set.
pub(crate) fn take(first: &State, wanted: u32, in_namespaces: bool) -> Outcome<()> {
    let mut cluster = cluster(first)?;
    let there = cluster.members.len() as u32 + 1;
    if wanted > 1 && wanted < there {
        return Err(Failure::new(format!(
            "{} has {there} nodes, and --nodes cannot reduce that number; omit --nodes, or use --nodes \
             {there} or more",
            first.path.display()
        )));
    }
    let network = netns::network(&cluster.members, in_namespaces)?;
    if wanted <= there {
        return Ok(());
    }
    let authority = authority(first)?;
    let failed =
        |error: std::io::Error| Failure::new(format!("cannot find a free port on 127.0.0.1: {error}"));
    // Keep all listeners open at once, so that each node gets a different port.
    let ports: Vec<_> = (there..wanted)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect::<Result<_, _>>()
        .map_err(failed)?;
    for port in &ports {
        let node = Authority::next_node(&first.path, &cluster.members)
            .map_err(|error| Failure::at("write to", &first.path, &error))?;
        let path = first.path.join(DIR).join(node.0.to_string());
        let mut state = State::at(&path).map_err(|error| Failure::at("find", &path, &error))?;
        if state.condition()? != Condition::Ours {
            state.create()?;
        }
        let signed = authority.admit(node, &state.path);
        signed.map_err(|error| Failure::at("write certificates to", &state.path, &error))?;
        let mut addr = port.local_addr().map_err(failed)?;
        if let Some(network) = network {
            addr.set_ip(netns::node(network, node.0).into());
        }
        cluster.members.push(Member { id: node.0, addr, state: Some(state.path) });
    }
    write(first, &cluster)
}

/// Starts the nodes that are not running, and waits until each accepts connections.
pub(crate) fn start(nodes: Vec<(Member, State)>, tier_ram: u64) -> Outcome<()> {
    let mut starting = Vec::new();
    for (member, state) in nodes {
        if Daemon::find_store(&state)?.is_some() {
            continue;
        }
        let (log, log_end) =
            state.open_log().map_err(|error| Failure::at("open", &state.log_file(), &error))?;
        let mut args: Vec<OsString> = vec![daemon::STORE.into(), "--state".into(), state.path.clone().into()];
        args.extend(["--listen".into(), member.addr.to_string().into()]);
        args.extend(["--tier-ram".into(), tier_ram.to_string().into()]);
        let child = netns::inside(member.addr, || spawn(&args, std::slice::from_ref(&state), log))?;
        starting.push((member, state, log_end, child));
    }
    let (begun, mut started) = (Instant::now(), Vec::new());
    for (member, state, log_end, mut child) in starting {
        await_start(&member, &state, log_end, &mut child, begun)?;
        started.push(member.id.to_string());
    }
    if !started.is_empty() {
        say(format_args!("started node {}", started.join(", ")));
    }
    Ok(())
}

fn await_start(
    member: &Member,
    state: &State,
    log_end: u64,
    child: &mut Child,
    begun: Instant,
) -> Outcome<()> {
    while TcpStream::connect_timeout(&member.addr, CONNECT_LIMIT).is_err() {
        let ended = !matches!(child.try_wait(), Ok(None));
        if ended || begun.elapsed() > START_LIMIT {
            let what = if ended { "ended" } else { "does not answer" };
            let (id, log, tail) = (member.id, state.log_file(), state.log_tail(log_end));
            return Err(Failure::new(format!(
                "node {id} {what}; the log {} ends with:{tail}",
                log.display()
            )));
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// Restarts the running nodes one at a time with the installed binary. Returns how many were restarted.
pub(crate) fn upgrade(nodes: Vec<(Member, State)>) -> Outcome<usize> {
    let mut count = 0;
    for (member, state) in nodes {
        let Some(daemon) = Daemon::find_store(&state)? else { continue };
        let tier_ram =
            daemon::option(daemon.pid, "--tier-ram").and_then(|bytes| bytes.parse().ok()).unwrap_or(0);
        // `SIGHUP` preserves the node's memory tier, from which programs may be reading cached files
        // directly.
        end(&[(member.id, state.clone(), daemon)], Signal::HUP)?;
        start(vec![(member, state)], tier_ram)?;
        count += 1;
    }
    Ok(count)
}

/// Stops the nodes and removes their network namespaces. Returns how many were running.
pub(crate) fn stop(nodes: Vec<(Member, State)>) -> Outcome<usize> {
    let (mut ending, mut addrs) = (Vec::new(), Vec::new());
    for (member, state) in nodes {
        addrs.push(member.addr);
        if let Some(daemon) = Daemon::find_store(&state)? {
            ending.push((member.id, state, daemon));
        }
    }
    end(&ending, Signal::TERM)?;
    addrs.into_iter().try_for_each(netns::remove)?;
    Ok(ending.len())
}

/// Returns whether all of the nodes are running.
pub(crate) fn run(nodes: &[(Member, State)]) -> Outcome<bool> {
    nodes.iter().try_fold(true, |all, (_, state)| Ok(all && Daemon::find_store(state)?.is_some()))
}

/// Signals the nodes and waits for them to exit.
fn end(nodes: &[(u16, State, Daemon)], how: Signal) -> Outcome<()> {
    for (_, state, daemon) in nodes {
        daemon::signal(daemon.pid, state, how)
            .map_err(|error| Failure::at("stop the node of", &state.path, &error))?;
    }
    let begun = Instant::now();
    let mut patience = Patience::new(STOP_LIMIT);
    for (id, state, daemon) in nodes {
        while daemon.lives(state) {
            if patience.is_over(|| Some(daemon.pid)) {
                let (limit, log) = (begun.elapsed().as_secs(), state.log_file());
                return Err(Failure::new(format!(
                    "node {id} (pid {}) did not exit within {limit} s; run `kos down` again to keep waiting; see {}",
                    daemon.pid,
                    log.display()
                )));
            }
            std::thread::sleep(POLL);
        }
    }
    Ok(())
}

/// Returns the data directories that `--nodes` has created below this one.
pub(crate) fn local_dirs(state: &State) -> Outcome<Vec<State>> {
    let dir = state.path.join(DIR);
    match std::fs::read_dir(&dir).and_then(|entries| entries.map(|entry| State::at(&entry?.path())).collect())
    {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        dirs => dirs.map_err(|error| Failure::at("read", &dir, &error)),
    }
}
