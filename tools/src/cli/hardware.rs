//! The options of `kos up` and `kos join` that choose the cores and devices for jobs.

use std::num::NonZeroUsize;
use std::path::{Component, Path, PathBuf};

use kos_kernels::{GpuVendor, HardwareSettings};

/// An option's value. `None` stands for the keyword that restores the default, such as `all`.
#[derive(Debug, Clone)]
struct OrDefault<T>(Option<T>);

#[derive(Debug, clap::Args)]
pub(crate) struct HardwareArgs {
    /// Number of this machine's cores that jobs may use, or `all` [default: the value that you last set, or all]
    #[arg(long, value_name = "N", value_parser = parse_cpus)]
    cpus: Option<OrDefault<NonZeroUsize>>,
    /// Vendor of the GPUs that jobs may use: nvidia, amd, intel or auto. With the value cpu, jobs use the machine's
    /// CPUs as an OpenCL device [default: the value that you last set, or auto]
    #[arg(long, value_name = "NAME", value_parser = parse_vendor)]
    gpu_vendor: Option<OrDefault<GpuVendor>>,
    /// Whether jobs with network access may use RDMA devices and the devices listed with `--devices`: on or off
    /// [default: the value that you last set, or on]
    #[arg(long, value_name = "STATE", value_parser = parse_switch)]
    rdma: Option<bool>,
    /// Additional device file that jobs with network access may open, or `none`. Repeat the option for several files
    /// [default: the files that you last set, or none]
    #[arg(long, value_name = "PATH", value_parser = parse_device)]
    devices: Vec<OrDefault<PathBuf>>,
    /// Network bandwidth that jobs can reserve, such as 25Gbit, or `auto` for the speed of the fastest link
    /// [default: the value that you last set, or auto]
    #[arg(long, value_name = "RATE", value_parser = parse_bandwidth)]
    bandwidth: Option<OrDefault<u32>>,
    /// Relative cost of running jobs on this machine, as a whole number. The scheduler prefers machines with a lower
    /// cost [default: the value that you last set, or 0]
    #[arg(long, value_name = "N")]
    cost: Option<u32>,
}

impl HardwareArgs {
    /// Overwrites the settings for which an option was given.
    pub(crate) fn apply(&self, settings: &mut HardwareSettings) {
        if let Some(OrDefault(cpus)) = self.cpus {
            settings.cpus = cpus;
        }
        if let Some(OrDefault(vendor)) = self.gpu_vendor {
            settings.gpu_vendor = vendor;
        }
        if let Some(OrDefault(rate)) = self.bandwidth {
            settings.net_mbit = rate;
        }
        settings.cost = self.cost.unwrap_or(settings.cost);
        if let Some(is_on) = self.rdma {
            settings.is_rdma_off = !is_on;
        }
        if !self.devices.is_empty() {
            settings.devices = self.devices.iter().filter_map(|device| device.0.clone()).collect();
        }
    }
}

fn parse_cpus(text: &str) -> Result<OrDefault<NonZeroUsize>, &'static str> {
    let count = (text != "all").then(|| text.parse()).transpose();
    count.map(OrDefault).map_err(|_| "expected a positive number of cores, or all")
}

fn parse_vendor(text: &str) -> Result<OrDefault<GpuVendor>, String> {
    match GpuVendor::ALL.into_iter().find(|vendor| vendor.name() == text) {
        None if text != "auto" => {
            Err(format!("expected {} or auto", GpuVendor::ALL.map(GpuVendor::name).join(", ")))
        }
        vendor => Ok(OrDefault(vendor)),
    }
}

fn parse_bandwidth(text: &str) -> Result<OrDefault<u32>, String> {
    (text != "auto").then(|| kos_types::units::megabits(text)).transpose().map(OrDefault)
}

fn parse_switch(text: &str) -> Result<bool, &'static str> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("expected on or off"),
    }
}

fn parse_device(text: &str) -> Result<OrDefault<PathBuf>, &'static str> {
    let path = Path::new(text);
    if text == "none" {
        Ok(OrDefault(None))
    } else if path.starts_with("/dev")
        && !path.is_dir()
        && path.components().all(|part| part != Component::ParentDir)
    {
        Ok(OrDefault(Some(path.to_owned())))
    } else {
        Err("expected a device file under /dev, or none")
    }
}
