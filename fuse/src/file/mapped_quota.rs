//! Bounds how far a memory mapping can exceed a quota.
//!
//! The kernel does not report the first write to a mapped page, so the mount learns of it only at write-back, when the
//! data must be accepted. After such an excess, page faults on holes in the owner's files need room in the quota. A
//! refused fault raises `SIGBUS`, as on a local filesystem.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kos_types::{Fabric, Ino, Kind, Result, lock, procfs};

use super::FileTable;

/// How long page faults are checked after an owner's last excess or refusal. Afterwards, the owner can exceed a quota
/// by the kernel's dirty pages again.
const CHECK_DURATION: Duration = Duration::from_hours(1);
const PAGE_BYTES: u64 = 4096;

/// The users whose mapped files have recently exceeded a quota.
#[derive(Debug, Default)]
pub(super) struct ExceededQuotas {
    any: AtomicBool,
    owners: Mutex<HashMap<u32, Instant>>,
}

impl ExceededQuotas {
    pub(super) fn add(&self, owner: u32) {
        lock(&self.owners).insert(owner, Instant::now());
        self.any.store(true, Ordering::Relaxed);
    }

    fn contains(&self, owner: u32) -> bool {
        let mut owners = lock(&self.owners);
        owners.retain(|_, since| since.elapsed() < CHECK_DURATION);
        self.any.store(!owners.is_empty(), Ordering::Relaxed);
        owners.contains_key(&owner)
    }
}

impl<F: Fabric> FileTable<F> {
    /// Fails with `QuotaExceeded` if a writable mapping must not get the pages in this range.
    pub(crate) fn check_mapped_quota(&self, ino: Ino, off: u64, len: u64) -> Result<()> {
        if !self.exceeded_quotas.any.load(Ordering::Relaxed) {
            return Ok(());
        }
        let attr = self.fabric.attr(ino)?;
        let len = len.min(attr.size.saturating_sub(off));
        if !self.exceeded_quotas.contains(attr.uid)
            || len < PAGE_BYTES
            || self.unmapped(ino, off, len)? < PAGE_BYTES
        {
            return Ok(());
        }
        match self.reserve(ino, Some(off), len) {
            Ok(()) => self.fabric.release(ino, len),
            Err(e)
                if e.kind() == Kind::QuotaExceeded && !is_in_call_on(kos_types::caller::current(), ino) =>
            {
                self.exceeded_quotas.add(attr.uid);
                return Err(e);
            }
            // A read needs no space, and write-back reports a full pool.
            Err(_) => {}
        }
        Ok(())
    }
}

/// Whether a thread waits in a system call on a descriptor of `ino`, such as read(2), and not in a page fault.
fn is_in_call_on(thread: u32, ino: Ino) -> bool {
    // The thread may not be asleep yet.
    let call = (0..20).find_map(|_| match procfs::read(format!("/proc/{thread}/syscall")) {
        Ok(text) if text.starts_with("running") => {
            std::thread::sleep(Duration::from_millis(1));
            None
        }
        text => Some(text.unwrap_or_default()),
    });
    let is_file = |word: &str| {
        let descriptor = word.strip_prefix("0x").and_then(|digits| u32::from_str_radix(digits, 16).ok());
        let info = descriptor.and_then(|number| procfs::read(format!("/proc/{thread}/fdinfo/{number}")).ok());
        info.is_some_and(|info| info.lines().any(|line| line == format!("ino:\t{}", ino.0)))
    };
    // The descriptor is the first argument, or the second one of sendfile(2).
    call.is_some_and(|call| !call.starts_with('-') && call.split(' ').skip(1).take(2).any(is_file))
}
