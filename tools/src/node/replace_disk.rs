//! `kos disk replace`: accepts an empty disk in place of a lost one. A node never creates a lost data directory
//! again by itself, because the disk may merely be unmounted.

use std::fs::File;

use kos_rpc::{Disks, first_dir};
use kos_types::make_dir;

use crate::cli::{Exit, Failure, Outcome, print_line, shell_quote};
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::node::member::membership::LocalMembership;
use crate::node::standalone::replace::{SkipUnresponsive, replace};
use crate::node::{console, encryption, fstab, nodes};
use crate::process::daemon::DaemonProcess;

pub(super) fn run(node: &DataDir, disks: &Disks, mut dir: DataDir) -> Outcome {
    let shown = dir.path.display().to_string();
    let Some(disk) = disks.find(&dir.path).filter(|disk| disk.is_active()) else {
        let word = shell_quote(dir.path.as_os_str());
        return Err(Failure::new(format!(
            "this node does not store data in {shown}; to add it, run: kos disk add {word}"
        )));
    };
    let missing: Vec<_> =
        disk.shard_dirs().map(|(_, dir)| dir).filter(|dir| !dir.join("lock").exists()).collect();
    if missing.is_empty() {
        return Err(Failure::new(format!(
            "{shown} still has its shards; if its disk has just been mounted, run `kos down`, then `kos up`"
        )));
    }
    fstab::check_mounted(std::iter::once(&dir), true)?;
    let _lock = node.lock()?;
    if dir.condition()? != DataDirCondition::Initialized {
        encryption::prepare(&dir.path)?;
        dir.create()?;
    }
    let failed = |error| Failure::io("write to", &dir.path, &error);
    if dir.path != node.path {
        disks.write_secondary(&dir.path).map_err(failed)?;
    }
    for shard_dir in missing {
        let create = || make_dir(&shard_dir).and_then(|()| File::create(shard_dir.join("lock")));
        create().and_then(|_| File::open(&shard_dir)?.sync_all()).map_err(failed)?;
    }
    // A daemon compares its directories with its shard index only when it starts.
    let is_running = match LocalMembership::load(node)? {
        Some(joined) => nodes::upgrade(joined.nodes(node)?.into_iter().take(1).collect())? > 0,
        None if DaemonProcess::find(node)?.is_none() => false,
        None => replace(node, SkipUnresponsive::Listed(&[])).map(|_| true)?,
    };
    if first_dir::former_dirs(&node.path).contains(&dir.path) {
        // The console still has its logs on the failed disk.
        console::upgrade(node);
    }
    let when = if is_running { "now, and `kos status` shows the progress" } else { "after `kos up`" };
    print_line(format_args!("replaced {shown}; kosfs fills it {when}"));
    Ok(Exit::Done)
}
