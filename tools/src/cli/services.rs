//! Options of the commands for the web console, the CSI driver and the scheduler simulation.

use crate::jobs;
use clap::Subcommand;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum Sched {
    /// Simulate a workload under every scheduling policy and compare the results
    ///
    /// The simulation uses virtual time and does not need a running cluster.
    Compare(Compare),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Compare {
    /// CSV file with one job per line: `submit,run,cpus,priority,owner,name[,tasks[,limit]]`. `submit` is the
    /// submission time, `run` the run time and `limit` the time limit, all in seconds
    #[arg(value_name = "WORKLOAD")]
    pub(crate) workload: PathBuf,
    /// Number of simulated nodes
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) nodes: u32,
    /// Number of cores per node
    #[arg(long, value_name = "C", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) cpus: u32,
    /// Also write a chart of the schedules to this SVG file
    #[arg(long, value_name = "FILE")]
    pub(crate) svg: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Serve {
    /// Address to listen on [default: 127.0.0.1:7670, or another port if 7670 is in use]
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub(crate) web: Option<String>,
    #[command(flatten)]
    pub(crate) place: jobs::MountSelector,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Login {
    /// Create an API token with this name and print it. In API requests, send the token in the header `Authorization: Bearer TOKEN`
    #[arg(long, value_name = "NAME")]
    pub(crate) token: Option<String>,
    /// Number of days until the token expires
    #[arg(long, value_name = "N", default_value_t = 90, requires = "token",
        value_parser = clap::value_parser!(u16).range(1..=3650))]
    pub(crate) days: u16,
    /// List your browser sessions and API tokens
    #[arg(long, conflicts_with = "token")]
    pub(crate) list: bool,
    #[command(flatten)]
    pub(crate) place: jobs::MountSelector,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Logout {
    /// Revoke your API tokens with this name instead of ending your browser sessions
    #[arg(long, value_name = "NAME")]
    pub(crate) token: Option<String>,
    #[command(flatten)]
    pub(crate) place: jobs::MountSelector,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Csi {
    /// Unix socket to listen on [default: $CSI_ENDPOINT, or /var/lib/kubelet/plugins/csi.kosfs/csi.sock]
    #[arg(long, value_name = "PATH")]
    pub(crate) endpoint: Option<String>,
    /// Register the driver with the kubelet, so that you do not need the node-driver-registrar sidecar
    #[arg(long)]
    pub(crate) register: bool,
    #[command(flatten)]
    pub(crate) place: jobs::MountSelector,
}
