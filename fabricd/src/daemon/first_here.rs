//! The first node of a cluster on a machine that joined it: a daemon of its own, begun from the copy of the metadata, which the
//! node that keeps shards here starts and ends.

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use fabricd::{ShardStore, unmount};
use kos_rpc::{Cluster, Member, follow, site};
use kos_types::{Error, NodeId, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::published::RUN;

/// One that ended sooner is not started again at once.
const SHORT: Duration = Duration::from_secs(10);
/// For it to flush and end.
const END_LIMIT: Duration = Duration::from_secs(50);
const POLL: Duration = Duration::from_millis(20);

pub(super) struct FirstHere {
    own: Member,
    tier_ram: u64,
    running: Option<Running>,
    tried: Option<Instant>,
}

/// The supervisor of a first node.
struct Running {
    handle: OwnedFd,
    /// Absent where an earlier process of this node has started it.
    child: Option<Child>,
}

impl Running {
    fn start(dir: &Path, tier_ram: u64) -> io::Result<Self> {
        let child = start(dir, tier_ram)?;
        Ok(Self { handle: pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?, child: Some(child) })
    }

    /// One that is there.
    fn find(dir: &Path) -> Option<Self> {
        let run: serde_json::Value = serde_json::from_slice(&fs::read(dir.join(RUN)).ok()?).ok()?;
        let pid = Pid::from_raw(run["supervisor"].as_i64()?.try_into().ok()?)?;
        let handle = pidfd_open(pid, PidfdFlags::empty()).ok()?;
        // The number may be another process's by now.
        let words = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).ok()?;
        let is_it = words.split(|byte| *byte == 0).any(|word| word == dir.as_os_str().as_bytes());
        is_it.then_some(Self { handle, child: None })
    }

    fn has_ended(&mut self) -> io::Result<bool> {
        let mut polled = [PollFd::new(&self.handle, PollFlags::IN)];
        if poll(&mut polled, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))? == 0 {
            return Ok(false);
        }
        self.child.as_mut().map_or(Ok(true), |child| child.wait().map(|_| true))
    }
}

impl FirstHere {
    /// None runs yet beside the node `own`.
    pub(super) const fn new(own: Member, tier_ram: u64) -> Self {
        Self { own, tier_ram, running: None, tried: None }
    }

    /// The node beside it.
    pub(super) const fn node(&self) -> NodeId {
        NodeId(self.own.id)
    }

    /// See whether one is to run here, and does.
    pub(super) fn look(&mut self, store: &ShardStore) -> Result<()> {
        if store.leading().is_none() && store.take_over(&self.own)? {
            kos_types::log!("fabricd: the first node is gone: another one begins here");
        }
        store.leading().map_or(Ok(()), |dir| self.keep(store, &dir))
    }

    fn keep(&mut self, store: &ShardStore, dir: &Path) -> Result<()> {
        let failed = |e: io::Error| Error::io("first node", &e);
        self.running = self.running.take().or_else(|| Running::find(dir));
        if let Some(running) = &mut self.running
            && !running.has_ended().map_err(failed)?
        {
            return Ok(());
        }
        self.running = None;
        // A supervisor that was killed leaves it; a first node that goes on without one ends by this.
        unmount(&mount_of(dir)).map_err(failed)?;
        if store.is_replaced() {
            kos_types::log!("fabricd: another machine has the first node now");
            return store.follow_again();
        }
        if dir.join(site::ALIKE).exists() {
            return site::begin(dir, dir)
                .and_then(|()| fs::remove_file(dir.join(site::ALIKE)))
                .map_err(failed);
        }
        if self.tried.is_some_and(|tried| tried.elapsed() < SHORT) {
            return Ok(());
        }
        self.tried = Some(Instant::now());
        self.move_to_own_address(dir)?;
        self.running = Some(Running::start(dir, self.tier_ram).map_err(failed)?);
        Ok(())
    }

    /// This machine may have another address than when the first node ran here last.
    fn move_to_own_address(&self, dir: &Path) -> Result<()> {
        let mut cluster = Cluster::of(dir)?;
        let own = cluster.members.iter_mut().find(|member| member.id == self.own.id);
        let (Some(own), Some(listen)) = (own.filter(|own| own.addr != self.own.addr), cluster.listen) else {
            return Ok(());
        };
        own.addr = self.own.addr;
        let moved = cluster.write(dir).and_then(|()| {
            let first = SocketAddr::new(self.own.addr.ip(), listen.port());
            self.own.state.as_deref().map_or(Ok(()), |state| follow(state, first))
        });
        moved.map_err(|e| Error::io("first node: its address", &e))
    }

    /// End it with this node.
    pub(super) fn end(mut self) {
        let Some(mut running) = self.running.take() else { return };
        let began = Instant::now();
        // It may have ended.
        _ = pidfd_send_signal(&running.handle, Signal::TERM);
        while matches!(running.has_ended(), Ok(false)) && began.elapsed() < END_LIMIT {
            thread::sleep(POLL);
        }
    }
}

/// Its own mount, which nobody uses.
fn mount_of(dir: &Path) -> PathBuf {
    dir.join("mnt")
}

fn start(dir: &Path, tier_ram: u64) -> io::Result<Child> {
    let mount = mount_of(dir);
    fs::create_dir_all(&mount)?;
    fs::create_dir_all(dir.join("log"))?;
    let log = File::options().create(true).append(true).open(dir.join("log/fabricd.log"))?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("fabricd").args(["--supervise", "--no-jobs", "--state"]).arg(dir).arg("--mount").arg(mount);
    command.arg("--tier-ram").arg(tier_ram.to_string());
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()
}
