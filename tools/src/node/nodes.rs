//! Creates, starts, upgrades and stops the storage nodes (`fabricd --store`) on this machine.

use crate::cli::{Failure, Outcome, print_line};
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::process::daemon::{self, DaemonProcess};
use crate::process::launch::spawn;
use crate::process::netns;
use crate::process::notify::ProgressDeadline;
use crate::process::ports;
use kos_rpc::{CertificateAuthority, MemberEntry, MemberList, local_nodes};
use kos_types::NodeId;
use kos_types::state_files::METADATA_DIR;
use rustix::process::Signal;
use std::ffi::OsString;
use std::net::{Ipv4Addr, TcpStream};
use std::process::Child;
use std::time::{Duration, Instant};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that is about to restart itself, as it does shortly after joining, loses a signal. A node that is already
/// stopping ignores further signals.
const SIGNAL_INTERVAL: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(20);

/// Reads the cluster's member list from a data directory. The list is empty for a standalone node.
pub(crate) fn cluster(leader_dir: &DataDir) -> Outcome<MemberList> {
    MemberList::load(&leader_dir.path).map_err(|error| Failure::new(error.to_string()))
}

pub(crate) fn write(leader_dir: &DataDir, cluster: &MemberList) -> Outcome<()> {
    cluster.write(&leader_dir.path).map_err(|error| Failure::io("write to", &leader_dir.path, &error))
}

/// Returns the storage nodes that `kos up --nodes` has added on this machine, with their data directories.
pub(crate) fn local(leader_dir: &DataDir) -> Outcome<Vec<(MemberEntry, DataDir)>> {
    let at = |member: MemberEntry| {
        let path = member.state.clone()?;
        let data_dir = DataDir::resolve(&path).map_err(|error| Failure::io("find", &path, &error));
        Some(data_dir.map(|data_dir| (member, data_dir)))
    };
    cluster(leader_dir)?.members.into_iter().filter_map(at).collect()
}

/// Loads or creates the cluster's certificate authority, and issues a certificate for the cluster's first
/// node, whose data directory is `leader_dir`.
pub(crate) fn authority(leader_dir: &DataDir) -> Outcome<CertificateAuthority> {
    let made = CertificateAuthority::open_or_create(&leader_dir.path).and_then(|authority| {
        authority.issue_credentials(NodeId::FIRST, &leader_dir.path).map(|()| authority)
    });
    made.map_err(|error| Failure::io("read or make the certificates in", &leader_dir.path, &error))
}

/// Fails if `--nodes` asks for fewer nodes than exist. Its default, 1, accepts any number.
pub(crate) fn refuse_shrinking(data_dir: &DataDir, existing: u32, wanted: u32) -> Outcome<()> {
    if wanted > 1 && wanted < existing {
        return Err(Failure::new(format!(
            "{} has {existing} nodes, and --nodes cannot reduce that number; omit --nodes, or use --nodes \
             {existing} or more",
            data_dir.path.display()
        )));
    }
    Ok(())
}

/// Fails if a data directory with an empty member list contains a node that has run. A new list would omit that node,
/// and its shards would become unreachable.
pub(crate) fn refuse_unlisted(data_dir: &DataDir) -> Outcome<()> {
    let dirs =
        local_nodes::list(&data_dir.path).map_err(|error| Failure::io("read", &data_dir.path, &error))?;
    let Some(used) = dirs.values().find(|dir| dir.join(METADATA_DIR).exists()) else { return Ok(()) };
    Err(Failure::new(format!(
        "{} holds a node that nodes.toml does not list; restore that file, or move the directory away if you \
         have removed the node",
        used.display()
    )))
}

/// Returns the error for an attempt to add nodes while kosfs runs.
pub(crate) fn must_stop_to_grow() -> Failure {
    Failure::new(
        "kosfs is already running with fewer nodes; to add nodes, run kos down, then kos up --nodes N",
    )
}

/// Adds storage nodes on this machine until the cluster has the wanted number of nodes. That number includes
/// the leader.
///
/// If `in_namespaces` is true, each added node gets its own network namespace. This choice is fixed when the
/// first nodes are added, and applies to all later nodes.
pub(crate) fn grow_to(leader_dir: &DataDir, wanted: u32, in_namespaces: bool) -> Outcome<()> {
    let mut cluster = cluster(leader_dir)?;
    let existing = cluster.members.len() as u32 + 1;
    refuse_shrinking(leader_dir, existing, wanted)?;
    let network = netns::network(&cluster.members, in_namespaces)?;
    if wanted <= existing {
        return Ok(());
    }
    let authority = authority(leader_dir)?;
    for _ in existing..wanted {
        let node = CertificateAuthority::allocate_node_id(&leader_dir.path, &cluster.members)
            .map_err(|error| Failure::io("write to", &leader_dir.path, &error))?;
        let path = leader_dir.path.join(local_nodes::DIR).join(node.0.to_string());
        let mut data_dir = DataDir::resolve(&path).map_err(|error| Failure::io("find", &path, &error))?;
        if data_dir.condition()? != DataDirCondition::Initialized {
            data_dir.create()?;
        }
        let signed = authority.issue_credentials(node, &data_dir.path);
        signed.map_err(|error| Failure::io("write certificates to", &data_dir.path, &error))?;
        let ip = network.map_or(Ipv4Addr::LOCALHOST, |network| netns::node_address(network, node.0));
        let addr = (ip, choose_port(&cluster.members)?).into();
        cluster.members.push(MemberEntry { id: node.0, addr, state: Some(data_dir.path) });
    }
    write(leader_dir, &cluster)
}

/// Returns a port that none of `members` has. It is free on all addresses, because `kos init` moves a node to another
/// address but keeps its port.
pub(crate) fn choose_port(members: &[MemberEntry]) -> Outcome<u16> {
    let taken: Vec<_> = members.iter().map(|member| member.addr.port()).collect();
    ports::choose(Ipv4Addr::UNSPECIFIED.into(), &taken)
        .map_err(|error| Failure::new(format!("cannot find a free port for a node: {error}")))
}

/// Starts the nodes that are not running, and waits until each accepts connections.
pub(crate) fn start(nodes: Vec<(MemberEntry, DataDir)>, tier_ram: u64) -> Outcome<()> {
    // Create all network namespaces first. Packets for a missing one would follow the host's default route.
    nodes.iter().try_for_each(|(member, _)| netns::run_inside(member.addr, || Ok(())))?;
    let mut starting = Vec::new();
    for (member, data_dir) in nodes {
        if DaemonProcess::find_store(&data_dir)?.is_some() {
            continue;
        }
        let (log, log_end) =
            data_dir.open_log().map_err(|error| Failure::io("open", &data_dir.log_file(), &error))?;
        let mut args: Vec<OsString> = vec![
            daemon::STORE.into(),
            daemon::RESTART.into(),
            "--state".into(),
            data_dir.path.clone().into(),
        ];
        args.extend(["--listen".into(), member.addr.to_string().into()]);
        args.extend(["--tier-ram".into(), tier_ram.to_string().into()]);
        let child = netns::run_inside(member.addr, || spawn(&args, std::slice::from_ref(&data_dir), log))?;
        starting.push((member, data_dir, log_end, child));
    }
    let mut started = Vec::new();
    for (member, data_dir, log_end, mut child) in starting {
        await_start(&member, &data_dir, log_end, &mut child)?;
        started.push(member.id.to_string());
    }
    if !started.is_empty() {
        print_line(format_args!("started node {}", started.join(", ")));
    }
    Ok(())
}

fn await_start(member: &MemberEntry, data_dir: &DataDir, log_end: u64, child: &mut Child) -> Outcome<()> {
    let mut deadline = ProgressDeadline::new(START_TIMEOUT);
    // A successful connection is no proof, because another program may have taken the node's port.
    while TcpStream::connect_timeout(&member.addr, CONNECT_TIMEOUT).is_err()
        || !DaemonProcess::find_store(data_dir)?
            .is_some_and(|node| ports::is_listener(node.pid.cast_unsigned(), member.addr.port()))
    {
        let ended = !matches!(child.try_wait(), Ok(None));
        if ended || deadline.has_expired(|| Some(DaemonProcess::find_store(data_dir).ok()??.pid)) {
            let what = if ended { "ended" } else { "does not answer" };
            let (id, log, tail) = (member.id, data_dir.log_file(), data_dir.log_tail(log_end));
            return Err(Failure::new(format!(
                "node {id} {what}; the log {} ends with:{tail}",
                log.display()
            )));
        }
        deadline.report(format_args!("node {} to start", member.id));
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// Restarts the running nodes one at a time with the installed binary. Returns how many were restarted.
pub(crate) fn upgrade(nodes: Vec<(MemberEntry, DataDir)>) -> Outcome<usize> {
    let mut count = 0;
    for (member, data_dir) in nodes {
        let Some(daemon) = DaemonProcess::find_store(&data_dir)? else { continue };
        let tier_ram =
            daemon::option_value(daemon.pid, "--tier-ram").and_then(|bytes| bytes.parse().ok()).unwrap_or(0);
        // Stop the node with `SIGHUP`. With this signal, the node exits without unmounting its memory tier (a
        // tmpfs). Programs may still be reading cached files directly from that tmpfs.
        signal_and_wait(&[(member.id, data_dir.clone(), daemon)], Signal::HUP)?;
        start(vec![(member, data_dir)], tier_ram)?;
        count += 1;
    }
    Ok(count)
}

/// Stops the nodes and removes their network namespaces. Returns how many were running.
pub(crate) fn stop(nodes: Vec<(MemberEntry, DataDir)>) -> Outcome<usize> {
    let addrs: Vec<_> = nodes.iter().map(|(member, _)| member.addr).collect();
    let count = stop_with(nodes, Signal::TERM)?;
    addrs.into_iter().try_for_each(netns::remove)?;
    Ok(count)
}

/// Stops the nodes, but keeps their memory tiers and network namespaces for their next start.
pub(crate) fn stop_for_restart(nodes: Vec<(MemberEntry, DataDir)>) -> Outcome<()> {
    stop_with(nodes, Signal::HUP).map(drop)
}

fn stop_with(nodes: Vec<(MemberEntry, DataDir)>, how: Signal) -> Outcome<usize> {
    let mut stopping = Vec::new();
    for (member, data_dir) in nodes {
        if let Some(daemon) = DaemonProcess::find_store(&data_dir)? {
            stopping.push((member.id, data_dir, daemon));
        }
    }
    // Stop the main node before the others. It may be the leader, which must not see them as failed.
    let (first, others) = stopping.split_at(stopping.len().min(1));
    signal_and_wait(first, how)?;
    signal_and_wait(others, how)?;
    Ok(stopping.len())
}

/// Returns the IDs of the nodes that are not running.
pub(crate) fn stopped(nodes: &[(MemberEntry, DataDir)]) -> Outcome<Vec<u16>> {
    let mut stopped = Vec::new();
    for (member, data_dir) in nodes {
        if DaemonProcess::find_store(data_dir)?.is_none() {
            stopped.push(member.id);
        }
    }
    Ok(stopped)
}

/// Signals the nodes and waits for them to exit.
fn signal_and_wait(nodes: &[(u16, DataDir, DaemonProcess)], how: Signal) -> Outcome<()> {
    let signal_all = || {
        nodes.iter().try_for_each(|(_, data_dir, daemon)| {
            // A supervisor forwards the signal, and then does not restart the node.
            daemon::signal(daemon.supervisor.unwrap_or(daemon.pid), data_dir, how)
                .map_err(|error| Failure::io("stop the node of", &data_dir.path, &error))
        })
    };
    signal_all()?;
    let (start_time, mut signalled) = (Instant::now(), Instant::now());
    let mut deadline = ProgressDeadline::new(STOP_TIMEOUT);
    for (id, data_dir, daemon) in nodes {
        while daemon.is_running(data_dir) {
            if deadline.has_expired(|| Some(daemon.pid)) {
                let (limit, log) = (start_time.elapsed().as_secs(), data_dir.log_file());
                return Err(Failure::new(format!(
                    "node {id} (pid {}) did not exit within {limit} s; run `kos down` again to keep waiting; see {}",
                    daemon.pid,
                    log.display()
                )));
            }
            if signalled.elapsed() >= SIGNAL_INTERVAL {
                signal_all()?;
                signalled = Instant::now();
            }
            deadline.report(format_args!("node {id} to stop"));
            std::thread::sleep(POLL);
        }
    }
    Ok(())
}

/// Returns the data directories of the additional nodes that `--nodes` has created. They are inside the given
/// data directory.
pub(crate) fn local_dirs(data_dir: &DataDir) -> Outcome<Vec<DataDir>> {
    let dirs = local_nodes::list(&data_dir.path)
        .and_then(|nodes| nodes.values().map(|dir| DataDir::resolve(dir)).collect());
    dirs.map_err(|error| Failure::io("list the nodes in", &data_dir.path, &error))
}

/// Returns whether this standalone node becomes a cluster member when its daemon next starts.
pub(crate) fn needs_conversion(node: &DataDir) -> Outcome<bool> {
    let disks = node.disks()?.map_or(1, |disks| disks.all().iter().filter(|disk| disk.is_active()).count());
    Ok(cluster(node)?.needs_conversion(disks))
}
