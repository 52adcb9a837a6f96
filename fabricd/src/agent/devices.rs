//! Tracks the state of the agent's GPUs, RDMA ports and memory tier, and decides whether a task failed because of its
//! GPU.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use kos_kernels::{Attempt, Ended, Gpu, HardwareSettings, Task, network_devices};
use kos_types::{Error, Kind, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::discover::{MachineSlice, memory_tier_bytes};
use crate::agent_protocol::{DeviceStatus, GPU_LOST, GpuOutage, RdmaPort};
use crate::gpus::{self, GpuFaults, GpuHealth};
use crate::machine;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The minor device numbers of each attempt's GPUs.
type AssignedGpus = BTreeMap<Attempt, Vec<u32>>;

/// The result of one check of the devices.
pub(super) struct DeviceCheck {
    faults: GpuFaults,
    throttled: Vec<u32>,
    ports: Vec<RdmaPort>,
    memory_tier_bytes: u64,
    /// The failed attempts that were waiting for this check, which shows whether a GPU fault caused their
    /// failure.
    failed: Vec<Ended>,
}

pub(super) struct DeviceMonitor {
    data_dir: PathBuf,
    settings: HardwareSettings,
    gpus: Vec<Gpu>,
    drained: BTreeSet<u32>,
    latest: DeviceCheck,
    is_memlock_limited: bool,
    /// The channel that asks the monitor thread for an immediate check. It holds at most one entry for each
    /// failed attempt and each command to drain a GPU.
    requests: Sender<Option<Ended>>,
}

impl DeviceMonitor {
    /// Checks the devices, and starts a thread that passes the results of later checks to `report`.
    ///
    /// Also lifts this process's hard limit on locked memory if that is permitted. Call this before starting the
    /// launcher, which must inherit the limit.
    pub(super) fn start(
        (data_dir, part): (PathBuf, Option<MachineSlice>),
        settings: HardwareSettings,
        gpus: Vec<Gpu>,
        report: impl Fn(DeviceCheck) + Send + 'static,
    ) -> Result<Self> {
        let is_memlock_limited =
            setrlimit(Resource::Memlock, Rlimit { maximum: None, ..getrlimit(Resource::Memlock) }).is_err();
        let (mut health, dir) = (GpuHealth::new(gpus.clone()), data_dir.clone());
        let mut check = move |failed| DeviceCheck {
            faults: health.check(),
            throttled: health.throttled().to_vec(),
            ports: machine::rdma_ports(),
            memory_tier_bytes: memory_tier_bytes(&dir, part),
            failed,
        };
        let latest = check(Vec::new());
        let (requests, inbox) = mpsc::channel::<Option<Ended>>();
        let check_loop = move || loop {
            match inbox.recv_timeout(CHECK_INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => return,
                first => report(check(first.into_iter().chain(inbox.try_iter()).flatten().collect())),
            }
        };
        thread::Builder::new()
            .name("devices".into())
            .spawn(check_loop)
            .map_err(|e| Error::io("thread", &e))?;
        Ok(Self {
            drained: gpus::drained(&data_dir)?,
            data_dir,
            settings,
            gpus,
            latest,
            is_memlock_limited,
            requests,
        })
    }

    /// Requests a check of the devices. If a failed attempt is given, the check's result includes it, so that
    /// `update` can decide whether a GPU caused the failure.
    pub(super) fn request_check(&self, failed: Option<Ended>) -> Result<()> {
        self.requests
            .send(failed)
            .map_err(|_| Error::new(Kind::Io, "the thread that checks the GPUs has ended"))
    }

    /// Rereads the list of drained GPUs. A change triggers a check, because a GPU may have been reset.
    pub(super) fn reload_drained(&mut self) -> Result<()> {
        if self.gpus.is_empty() {
            return Ok(());
        }
        let dir = kos_rpc::first_dir::current(&self.data_dir);
        let drained = match gpus::drained(&dir) {
            // The node reports the failed disk, and moves to another directory.
            Err(_) if kos_rpc::first_dir::has_failed(&dir) => return Ok(()),
            drained => drained?,
        };
        let previous = std::mem::replace(&mut self.drained, drained);
        if previous == self.drained { Ok(()) } else { self.request_check(None) }
    }

    /// Stores the result of a check, and returns the failed attempts that waited for it. If a GPU caused an attempt's
    /// failure, the attempt's reason starts with [`GPU_LOST`].
    pub(super) fn update(&mut self, check: DeviceCheck, assigned: &AssignedGpus) -> Vec<Ended> {
        self.latest = check;
        let mut failed = std::mem::take(&mut self.latest.failed);
        for ended in &mut failed {
            let fault = match assigned.get(&ended.attempt) {
                Some(own) => own.iter().find_map(|minor| self.latest.faults.get(minor).copied()),
                // The attempt failed without getting a GPU. If any GPU is out of service, blame that outage,
                // because the leader may have scheduled the attempt before it learned of the outage.
                None => self.gpus.iter().any(|gpu| self.is_out(gpu)).then_some(ended.reason.as_str()),
            };
            if let Some(fault) = fault {
                ended.reason = format!("{GPU_LOST}: {fault}");
            }
        }
        failed
    }

    fn is_out(&self, gpu: &Gpu) -> bool {
        self.drained.contains(&gpu.minor) || self.latest.faults.contains_key(&gpu.minor)
    }

    /// Fills in the devices that a task may use. Faulty and drained GPUs are left out, and throttled GPUs come last.
    pub(super) fn equip(&mut self, task: &mut Task) -> Result<()> {
        if task.gpu_count > 0 {
            self.reload_drained()?;
        }
        task.gpus = self.gpus.iter().filter(|gpu| !self.is_out(gpu)).cloned().collect();
        task.gpus.sort_by_key(|gpu| self.latest.throttled.contains(&gpu.minor));
        task.devices = network_devices(task, &self.settings);
        Ok(())
    }

    /// Builds the report on the GPUs and RDMA ports that the agent sends to the leader.
    pub(super) fn status(&self, assigned: &AssignedGpus) -> DeviceStatus {
        let outage = |gpu: &Gpu| GpuOutage {
            minor: gpu.minor,
            fault: self.latest.faults.get(&gpu.minor).map(|&fault| fault.to_owned()),
            attempts: assigned
                .iter()
                .filter(|(_, own)| own.contains(&gpu.minor))
                .map(|(attempt, _)| *attempt)
                .collect(),
        };
        DeviceStatus {
            gpus_out: self.gpus.iter().filter(|gpu| self.is_out(gpu)).map(outage).collect(),
            ports: self.latest.ports.clone(),
            has_rdma: !self.settings.is_rdma_off
                && self.latest.ports.iter().any(|port| port.state == "active"),
            is_memlock_limited: self.is_memlock_limited,
            missing_mount: super::mount_probe::missing_fstab_mount(),
            memory_tier_bytes: self.latest.memory_tier_bytes,
        }
    }
}
