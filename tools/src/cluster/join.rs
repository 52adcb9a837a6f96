//! `kos join`: the machine presents a token, receives a certificate, stores its membership in the data directory,
//! and starts its processes. Repeating the command changes nothing, except that it adds newly listed disks.

mod unused_node;

use crate::cli::commands::Args;
use crate::cli::{self, Failure, Outcome};
use crate::node::console;
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::node::disk;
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
use crate::node::mount_point;
use crate::node::network;
use crate::node::nodes;
use crate::node::rack;
use crate::process::daemon::DaemonProcess;
use clap::CommandFactory;
use clap::error::ErrorKind;
use kos_rpc::{Identity, JoinToken, join, normalize_hosts};
use std::path::Path;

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
    let data_dir = DataDir::primary(&args.place)?;
    let host = normalize_hosts(&args.host).map_err(Failure::new)?;
    if let Some(joined) = LocalMembership::load(&data_dir)? {
        return join_again(joined, &data_dir, (host, token), args);
    }
    let has_node = data_dir.condition()? == DataDirCondition::Initialized && data_dir.has_node();
    let Some(token) = &token else {
        if has_node && nodes::cluster(&data_dir)?.listen.is_some() {
            return after_lost_leadership(&data_dir, &host, args);
        }
        let why = "a TOKEN is missing; to get one, run `kos init` on a machine of the cluster";
        Args::command().error(ErrorKind::MissingRequiredArgument, why).exit();
    };
    let (mount, stores_data) = (mount_dir(args.mount.as_deref())?, !args.only_mount && !args.only_jobs);
    let mut dirs = DataDir::all(&args.place)?;
    dirs.truncate(if stores_data { usize::MAX } else { 1 });
    if has_node {
        unused_node::check(&data_dir)?;
        unused_node::check_disks(&data_dir, &dirs)?;
    }
    create_dirs(&mut dirs, &data_dir, &mount)?;
    let cannot_join = |error| Failure::new(format!("cannot join {host}: {error}"));
    let request = |dir: &Path| join(&host, token, dir, stores_data).map_err(cannot_join);
    let admitted = has_node.then(|| unused_node::replace(&data_dir, &args.place, request)).transpose()?;
    if has_node {
        dirs[1..].iter_mut().try_for_each(DataDir::create)?;
    }
    let data_dir = &dirs[0];
    let _lock = data_dir.lock()?;
    store_settings(data_dir, args)?;
    let tier_ram = memory_tier::size(data_dir, &[], args.tier_ram)?;
    let (node, seen_as) = admitted.map_or_else(|| request(&data_dir.path), Ok)?;
    let addr = node.map(|_| address::find_free(args.listen, seen_as.ip())).transpose()?;
    let worker = args
        .only_jobs
        .then(|| kos_rpc::announce_worker(&host, &data_dir.path))
        .transpose()
        .map_err(cannot_join)?;
    let (node, session) = (node.map(|node| node.0), args.session.map(|session| session.to_string()));
    let joined = LocalMembership {
        host,
        worker,
        mount,
        node,
        addr,
        agents: args.agents,
        session,
        ..LocalMembership::default()
    };
    joined.write(data_dir).map_err(|error| Failure::io("write to", &data_dir.path, &error))?;
    if dirs.len() > 1 {
        disk::write_list_to_all(&disk::resolve_list(&dirs, None)?, &dirs, &dirs)?;
    }
    joined.start(data_dir, tier_ram)
}

/// Checks all data directories, and then creates them. They may already belong to the unused node in `own`.
fn create_dirs(dirs: &mut [DataDir], own: &DataDir, mount: &Path) -> Outcome<()> {
    mount_point::refuse_overlaps(dirs, mount)?;
    let (known, mut exist) = (own.disk_paths()?, true);
    for dir in dirs.iter().filter(|dir| dir.path != own.path && !known.contains(&dir.path)) {
        if dir.condition()? == DataDirCondition::Initialized && !disk::is_vacant(dir, own)? {
            return Err(Failure::new(format!(
                "{} already contains a node's data; choose a new or an empty directory",
                dir.path.display()
            )));
        }
    }
    for dir in &*dirs {
        exist &= dir.condition()? == DataDirCondition::Initialized;
    }
    fstab::check_mounted(dirs.iter(), !exist)?;
    dirs.iter().try_for_each(|dir| encryption::prepare(&dir.path))?;
    dirs.iter_mut().try_for_each(DataDir::create)
}

fn store_settings(data_dir: &DataDir, args: &cli::Join) -> Outcome<()> {
    hardware::store(data_dir, &args.hardware)?;
    rack::store(data_dir, args.rack.as_deref())?;
    network::store(data_dir, &args.network)
}

/// Starts a machine that has already joined. Without a token, `host` becomes the cluster's address.
fn join_again(
    joined: LocalMembership,
    data_dir: &DataDir,
    (host, token): (String, Option<JoinToken>),
    args: &cli::Join,
) -> Outcome {
    let _lock = data_dir.lock()?;
    let joined = match token {
        Some(token) => check_same_membership(&joined, data_dir, (&host, &token), args).map(|()| joined)?,
        None => joined.set_cluster_address(data_dir, host)?,
    };
    store_settings(data_dir, args)?;
    let (mount, stores_data) = (joined.mount().to_owned(), joined.stores_data());
    let done = joined.with_options(data_dir, args.agents, args.session)?.up(data_dir, args.tier_ram)?;
    for dir in disk::unused(data_dir, &args.place.states)?.into_iter().filter(|_| stores_data) {
        disk::add_to_member(data_dir, dir, &mount)?;
    }
    Ok(done)
}

/// Fails unless the machine already has the membership that the command asks for.
fn check_same_membership(
    joined: &LocalMembership,
    data_dir: &DataDir,
    (host, token): (&str, &JoinToken),
    args: &cli::Join,
) -> Outcome<()> {
    // A token from before a change of the cluster's key names another authority.
    let is_same_cluster = Identity::load(&data_dir.path)
        .is_ok_and(|identity| token.is_from_authority_of(&identity))
        || kos_rpc::list_tokens(host, &data_dir.path).is_ok();
    let role = (!joined.stores_data() && joined.worker.is_none(), joined.worker.is_some());
    let difference = if !is_same_cluster {
        "another cluster, or was removed from this one".to_owned()
    } else if role != (args.only_mount, args.only_jobs) {
        "this cluster, but with another choice of --only-mount and --only-jobs".to_owned()
    } else if args.mount.is_some() && mount_dir(args.mount.as_deref())? != joined.mount() {
        format!("this cluster, and mounts it at {}", joined.mount().display())
    } else if args.listen.is_some_and(|listen| joined.addr() != Some(listen)) {
        "this cluster, and listens on another address".to_owned()
    } else {
        return Ok(());
    };
    Err(Failure::new(format!(
        "{} already belongs to {difference}; to start it as it is, run `kos up`. To join again, first run `kos down \
         --wipe`, which deletes the data directory",
        data_dir.path.display()
    )))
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
