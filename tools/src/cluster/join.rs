//! `kos join`: the machine presents a token, receives a certificate, stores its membership in the data directory,
//! and starts its processes.

use crate::cli::commands::Args;
use crate::cli::{self, Failure, Outcome, shell_quote};
use crate::node::console;
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::node::encryption;
use crate::node::fstab;
use crate::node::gpu_memory;
use crate::node::hardware;
use crate::node::known_dirs;
use crate::node::member::address;
use crate::node::member::membership::LocalMembership;
use crate::node::member::rejoin::{self};
use crate::node::member::start::{mount_dir, resolve};
use crate::node::memory_tier;
use crate::node::network;
use crate::node::nodes;
use crate::node::rack;
use crate::process::daemon::DaemonProcess;
use clap::CommandFactory;
use clap::error::ErrorKind;
use kos_rpc::{join, normalize_hosts};

pub(crate) fn run(args: &cli::Join) -> Outcome {
    let done = join_cluster(args)?;
    let node = DataDir::primary(&args.place)?;
    known_dirs::remember(&node, &args.place)?;
    gpu_memory::start(&node, args.tier_gpu)?;
    console::start(&node, args.web.as_deref());
    Ok(done)
}

fn join_cluster(args: &cli::Join) -> Outcome {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(format!("only root can join a cluster; run: {}", cli::sudo_command())));
    }
    let token = args.token_file.as_deref().map(super::token::read_file).transpose()?.or(args.token);
    encryption::unlock_node(&args.place)?;
    let mut data_dir = DataDir::primary(&args.place)?;
    let dir = data_dir.path.display().to_string();
    let host = normalize_hosts(&args.host).map_err(Failure::new)?;
    if let Some(joined) = LocalMembership::load(&data_dir)? {
        if token.is_some() {
            return Err(Failure::new(format!(
                "{dir} already belongs to a cluster; to mount that cluster, run `kos up`. If this machine was removed from \
                 it, run `kos down --wipe` first, which deletes the data directory"
            )));
        }
        let _lock = data_dir.lock()?;
        hardware::store(&data_dir, &args.hardware)?;
        rack::store(&data_dir, args.rack.as_deref())?;
        network::store(&data_dir, &args.network)?;
        return joined.set_cluster_address(&data_dir, host)?.up(&data_dir, args.tier_ram);
    }
    let has_node = data_dir.condition()? == DataDirCondition::Initialized && data_dir.has_node();
    let Some(token) = &token else {
        if has_node && nodes::cluster(&data_dir)?.listen.is_some() {
            return after_lost_leadership(&data_dir, &host, args);
        }
        let why = "a TOKEN is missing; to get one, run `kos init` on a machine of the cluster";
        Args::command().error(ErrorKind::MissingRequiredArgument, why).exit();
    };
    if has_node {
        return Err(Failure::new(format!(
            "{dir} already contains a node; choose another directory with --state"
        )));
    }
    if let [_, other, ..] = &args.place.states[..] {
        let other = shell_quote(other.as_os_str());
        return Err(Failure::new(format!(
            "a machine joins with one data directory; omit --state {other}, and after joining run: kos \
             disk add {other}"
        )));
    }
    let mount = mount_dir(args.mount.as_deref())?;
    fstab::check_mounted(std::iter::once(&data_dir), data_dir.condition()? != DataDirCondition::Initialized)?;
    encryption::prepare(&data_dir.path)?;
    data_dir.create()?;
    let _lock = data_dir.lock()?;
    hardware::store(&data_dir, &args.hardware)?;
    rack::store(&data_dir, args.rack.as_deref())?;
    network::store(&data_dir, &args.network)?;
    let tier_ram = memory_tier::size(&data_dir, &[], args.tier_ram)?;
    let joined = join(&host, token, &data_dir.path, !args.only_mount && !args.only_jobs);
    let (node, seen_as) = joined.map_err(|error| Failure::new(format!("cannot join {host}: {error}")))?;
    let addr = node.map(|_| address::find_free(args.listen, seen_as.ip())).transpose()?;
    let worker = args.only_jobs.then(|| kos_rpc::announce_worker(&host, &data_dir.path)).transpose();
    let worker = worker.map_err(|error| Failure::new(format!("cannot join {host}: {error}")))?;
    let joined = LocalMembership {
        host,
        worker,
        mount,
        node: node.map(|node| node.0),
        addr,
        ..LocalMembership::default()
    };
    joined.write(&data_dir).map_err(|error| Failure::io("write to", &data_dir.path, &error))?;
    joined.start(&data_dir, tier_ram)
}

/// Rejoins the cluster as a regular member after this machine has lost the leadership. `host` is the address
/// of the new leader.
fn after_lost_leadership(data_dir: &DataDir, host: &str, args: &cli::Join) -> Outcome {
    let dir = data_dir.path.display();
    let mount = mount_dir(args.mount.as_deref())?;
    let _lock = data_dir.lock()?;
    if DaemonProcess::find(data_dir)?.is_some() {
        return Err(Failure::new(format!(
            "the node in {dir} is running as a leader; if another machine has replaced it, run `kos down` \
             and repeat this command"
        )));
    }
    hardware::store(data_dir, &args.hardware)?;
    nodes::stop(nodes::local(data_dir)?)?;
    rejoin::run_at(data_dir, &mount, &resolve(host)?)?
        .start(data_dir, memory_tier::size(data_dir, &[], args.tier_ram)?)
}
