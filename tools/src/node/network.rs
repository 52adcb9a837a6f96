//! Stores the options `--failure-timeout` and `--shard-transport` in the data directory. The kosfs processes on this
//! machine read them when they start.

use kos_rpc::TransportSetting;
use kos_types::FailureTimeout;

use crate::cli::{Failure, Outcome, print_line};
use crate::node::data_dir::DataDir;
use crate::node::member::membership::LocalMembership;
use crate::process::daemon::DaemonProcess;

/// Stores the options that were given.
pub(crate) fn store(data_dir: &DataDir, args: &crate::cli::NetworkArgs) -> Outcome<()> {
    let dir = &data_dir.path;
    let timeout = args.failure_timeout.filter(|&new| FailureTimeout::read(dir).ok() != Some(new));
    let transport =
        args.shard_transport.as_ref().filter(|&new| TransportSetting::read(dir).ok().as_ref() != Some(new));
    let changes = [
        timeout.map(|new| ("failure timeout", new.write(dir))),
        transport.map(|new| ("shard transport", new.write(dir))),
    ];
    for (name, written) in changes.into_iter().flatten() {
        written.map_err(|error| Failure::io("write to", dir, &error))?;
        if LocalMembership::load(data_dir)?.is_some() && DaemonProcess::find_store(data_dir)?.is_some() {
            print_line(format_args!("the new {name} applies after a restart: run `kos down`, then `kos up`"));
        }
    }
    Ok(())
}
