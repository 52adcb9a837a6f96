//! `kos up`: checks the data directories and the mount point, starts the daemon, and waits until the mount
//! responds.

use crate::cli::{self, Failure, Outcome, locations, print_line};
use crate::node::console;
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::node::disk;
use crate::node::encryption;
use crate::node::fstab;
use crate::node::gpu_memory;
use crate::node::hardware;
use crate::node::leftovers::clean_leftovers;
use crate::node::machine::{Machine, Settings};
use crate::node::member::membership::LocalMembership;
use crate::node::member::recover;
use crate::node::member::rejoin;
use crate::node::member::{self, Conversion};
use crate::node::memory_tier;
use crate::node::mount_point;
use crate::node::network;
use crate::node::nodes;
use crate::node::rack;
use crate::node::relocation;
use crate::node::standalone::start::already_running;
use crate::node::{backup, known_dirs};
use crate::process::daemon::DaemonProcess;
use crate::process::mounts;
use crate::process::notify::{self};
use kos_rpc::first_dir;
use kos_types::state_files::{METADATA_DIR, NEW_CLUSTER};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) fn run(args: &cli::Up) -> Outcome {
    let done = up(args).map_err(|mut failure| {
        if failure.denied {
            failure.message.push_str(", or choose directories of your own: kos up --state DIR --mount DIR");
        }
        failure
    })?;
    let node = DataDir::primary(&args.place)?;
    known_dirs::remember(&node, &args.place)?;
    gpu_memory::start(&node, args.tier_gpu)?;
    console::start(&node, args.web.as_deref());
    if notify::socket().is_some()
        && let Some(joined) = LocalMembership::load(&node)?
    {
        return joined.supervise(&node);
    }
    // If systemd cannot be notified, print a warning but succeed, because the node is running. systemd will
    // itself report that it received no notification.
    if let Err(error) = notify::ready(&node) {
        cli::print_error(format_args!("cannot notify the service manager that the node is ready: {error}"));
    }
    Ok(done)
}

fn start_member(node: &DataDir, joined: &LocalMembership, args: &cli::Up) -> Outcome {
    if args.from_backup && !joined.is_local_cluster(node)? {
        return Err(Failure::new(
            "this machine is a member of a cluster; to restore a backup, run: kos recover --from-backup",
        ));
    }
    if args.from_backup {
        recover::run(&cli::Recover { from_backup: true, place: args.place.clone() })?;
    }
    hardware::store(node, &args.hardware)?;
    rack::store(node, args.rack.as_deref())?;
    network::store(node, &args.network)?;
    // A disk is not added automatically, because its mount point may be empty by mistake.
    for dir in disk::unused(node, &args.place.states)?.iter().filter(|_| joined.stores_data()) {
        cli::print_error(disk::describe_unused(dir));
    }
    LocalMembership::resume(node, args).map_err(|failure| backup::add_restore_advice(node, failure))
}

fn up(args: &cli::Up) -> Outcome {
    check_fuse_access()?;
    encryption::unlock_node(&args.place)?;
    let mut data_dirs = relocation::settle(DataDir::all(&args.place)?)?;
    rejoin::resume(&data_dirs[0])?;
    if let Some(joined) = LocalMembership::load(&data_dirs[0])? {
        return start_member(&data_dirs[0], &joined, args);
    }
    let wanted = args.mount.clone().unwrap_or_else(|| PathBuf::from(locations::MOUNT_DEFAULT));
    let mount =
        mounts::resolve(&wanted).map_err(|error| Failure::io("find the mount directory", &wanted, &error))?;
    mount_point::refuse_overlaps(&data_dirs, &mount)?;
    known_dirs::refuse_vanished(&data_dirs)?;

    let _lock = init_and_lock(&mut data_dirs, &mount)?;
    let node = &data_dirs[0];
    hardware::store(node, &args.hardware)?;
    rack::store(node, args.rack.as_deref())?;
    network::store(node, &args.network)?;
    // A member has no metadata mirrors, so a node with several disks stays standalone until another machine joins.
    let keeps_mirrors = data_dirs.len() > 1 && !nodes::cluster(node)?.spans_machines();
    if keeps_mirrors && args.nodes > 1 {
        print_line(format_args!(
            "note: --nodes starts no additional nodes, because this node spreads its data and metadata over {} disks",
            data_dirs.len()
        ));
    }
    let wanted_nodes = if keeps_mirrors { 1 } else { args.nodes };
    let members = nodes::cluster(node)?.members.len();
    let daemon = DaemonProcess::find(node)?;
    if daemon.is_some() && wanted_nodes > members as u32 + 1 {
        return Err(nodes::must_stop_to_grow());
    }
    let is_new_cluster = members == 0 && wanted_nodes > 1;
    if is_new_cluster {
        nodes::refuse_unlisted(node)?;
    }
    if is_new_cluster && !args.from_backup && !node.path.join(METADATA_DIR).exists() {
        member::migrate(node, Some("--create"))
            .map_err(|failure| backup::add_restore_advice(node, failure))?;
    }
    nodes::grow_to(node, wanted_nodes, args.netns && !keeps_mirrors)?;
    if is_new_cluster {
        node.write(NEW_CLUSTER, b"").map_err(|error| Failure::io("write to", &node.path, &error))?;
    }
    let local_nodes = nodes::local(node)?;
    let others: Vec<DataDir> = local_nodes.iter().map(|(_, data_dir)| data_dir.clone()).collect();
    let tier_ram = memory_tier::size(node, &others, args.tier_ram)?;
    if let Some(daemon) = daemon {
        let requested = args.mount.is_some().then_some(mount.as_path());
        if let Some(exit) = already_running(node, &daemon, requested)? {
            nodes::start(local_nodes, tier_ram)?;
            if args.agents > 0 {
                print_line(format_args!(
                    "the number of agents is unchanged; to change it, run kos down, then kos up --agents N"
                ));
            }
            return Ok(exit);
        }
    }
    clean_leftovers(node, Some(&mount))?;
    if args.from_backup {
        backup::confirm(node)?;
        backup::restore(node)?;
    }
    if nodes::cluster(node)?.needs_conversion(data_dirs.len()) {
        mount_point::check_available(&mount)?;
        // Start the additional local nodes before converting the cluster to Raft. The conversion contacts the
        // cluster's voting nodes, and the local nodes may be among them. A new cluster contacts nobody, and after an
        // interrupted attempt its nodes cannot start until the conversion is complete.
        if !node.path.join(NEW_CLUSTER).exists() {
            nodes::start(local_nodes, tier_ram)?;
        }
        let how = if args.accept_loss || args.from_backup {
            Conversion::AcceptingLoss
        } else {
            Conversion::Stopped
        };
        let joined = LocalMembership::convert(node, &mount, how)
            .map_err(|failure| backup::add_restore_advice(node, failure))?;
        return joined.with_options(node, args.agents, args.session)?.start(node, tier_ram);
    }
    let accepted = node.accept_loss(args.accept_loss);
    accepted.map_err(|error| Failure::io("write to", &node.path, &error))?;
    // The daemon takes over the shards of any additional nodes that release 0.2.0 created.
    nodes::stop(local_nodes)?;
    Machine::new(node, None).start(&Settings {
        data_dirs: &data_dirs,
        mount: &mount,
        tier_ram,
        agents: args.agents,
        session: args.session,
    })
}

/// Checks that this user can mount. Root needs only `/dev/fuse`, and other users also need `fusermount3`.
fn check_fuse_access() -> Outcome<()> {
    let is_root = rustix::process::geteuid().is_root();
    if let Err(error) = File::options().read(true).write(true).open("/dev/fuse") {
        return Err(Failure::new(match error.kind() {
            io::ErrorKind::PermissionDenied if is_root => {
                format!(
                    "/dev/fuse: {error}; start this container with: --device /dev/fuse --cap-add SYS_ADMIN"
                )
            }
            io::ErrorKind::PermissionDenied => format!(
                "/dev/fuse: {error}; run: {}, or let users mount: sudo chmod a+rw /dev/fuse",
                cli::sudo_command()
            ),
            _ => format!("/dev/fuse: {error}; the kernel's FUSE module is missing; run: sudo modprobe fuse"),
        }));
    }
    if is_root {
        return Ok(());
    }
    let found = kos_fuse::fusermount().map(drop);
    found.map_err(|error| Failure::new(format!("{error}, or: {}", cli::sudo_command())))
}

/// Initializes the node's data directories, locks the first directory, and returns that lock. Nothing is
/// created until all checks have passed.
///
/// The first directory stores a list of the node's other disks. Those disks are added to `data_dirs`.
fn init_and_lock(data_dirs: &mut Vec<DataDir>, mount: &Path) -> Outcome<File> {
    let given = data_dirs.clone();
    loop {
        if let Some(first) = data_dirs[0].belongs_to()? {
            let (dir, first) = (data_dirs[0].path.display(), first.display());
            return Err(Failure::new(format!(
                "{dir} is an additional data directory of the node in {first}; give that directory first: \
                 --state {first}"
            )));
        }
        // Check the mount point before the data directories. This avoids a race with a second `kos up`, which
        // initializes the directories and then mounts.
        //
        // With the checks reversed, this process could first find the directories uninitialized, and then
        // find the mount that the second `kos up` has just made. It would wrongly conclude that the mount
        // belongs to another node.
        let mount_dir = mount_point::check_available(mount);
        let known = given[0].disks()?;
        let disks = disk::resolve_list(&given, known.clone())?;
        *data_dirs = disk::active_dirs(&disks, &given)?;
        // Release 0.2.0 told administrators to accept an empty disk by creating its lock file.
        for dir in data_dirs.iter_mut().skip(1).filter(|dir| known.is_some() && dir.has_only_lock_file()) {
            encryption::prepare(&dir.path)?;
            dir.create()?;
        }
        // A node that has run can start without a failed disk.
        let condition = |(nth, dir): (usize, &DataDir)| match dir.condition() {
            Err(_) if nth > 0 && known.is_some() && first_dir::has_failed(&dir.path) => {
                Ok(DataDirCondition::Missing)
            }
            condition => condition,
        };
        let conditions: Vec<DataDirCondition> =
            data_dirs.iter().enumerate().map(condition).collect::<Outcome<_>>()?;
        if conditions[0] != DataDirCondition::Initialized {
            mount_dir?;
        }
        mount_point::refuse_overlaps(data_dirs, mount)?;
        let lacking = conditions
            .iter()
            .zip(&*data_dirs)
            .filter(|(condition, _)| **condition != DataDirCondition::Initialized);
        fstab::check_mounted(
            lacking.map(|(_, data_dir)| data_dir),
            !conditions.contains(&DataDirCondition::Initialized),
        )?;
        // Only a first start creates the other directories, because their disks may merely be unmounted.
        let creatable = if known.is_none() && disks.version() == 0 { data_dirs.len() } else { 1 };
        for (data_dir, condition) in data_dirs.iter().zip(&conditions).take(creatable) {
            if *condition != DataDirCondition::Initialized {
                encryption::prepare(&data_dir.path)?;
            }
        }
        for (data_dir, _) in data_dirs
            .iter_mut()
            .zip(conditions)
            .take(creatable)
            .filter(|(_, condition)| *condition != DataDirCondition::Initialized)
        {
            data_dir.create()?;
        }
        let lock = data_dirs[0].lock()?;
        // Check that nothing changed while this command waited for the lock. Another command may have wiped
        // the directory or changed the disk list. In that case, start over.
        if data_dirs[0].condition()? == DataDirCondition::Initialized && data_dirs[0].disks()? == known {
            disk::write_list_to_all(&disks, data_dirs, &given)?;
            return Ok(lock);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(path: &str) -> DataDir {
        DataDir { given: path.into(), path: path.into() }
    }

    #[test]
    fn nested_directories_are_refused() {
        let refused = |data_dirs: &[&str], mount: &str| {
            let data_dirs: Vec<DataDir> = data_dirs.iter().map(|path| state(path)).collect();
            mount_point::refuse_overlaps(&data_dirs, Path::new(mount)).is_err()
        };
        assert!(!refused(&["/var/lib/kosfs"], "/kos"));
        assert!(!refused(&["/a", "/ab"], "/abc"));
        assert!(refused(&["/a", "/a"], "/kos"));
        assert!(refused(&["/a", "/b", "/a/c"], "/kos"));
        assert!(refused(&["/kos/state"], "/kos"));
        assert!(refused(&["/srv"], "/srv/mnt"));
    }
}
