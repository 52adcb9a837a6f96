//! The threads that update the kernel's caches for reasons other than a recall.

use std::sync::Arc;
use std::thread::{self, JoinHandle};

use kos_types::lease::{Span, TREE};
use kos_types::{Error, Fabric, Result};

use super::invalidation::{Cause, KernelCaches, log_failure};
use super::relaxed::FileVersions;
use crate::arena::KernelFile;
use crate::leases::{KernelNotification, Notifications};

/// The threads stop when this value is dropped:
/// - `pages` and `page-timers` invalidate pages for reasons other than a recall.
/// - `revalidate` does the work that is due once a second.
/// - `sweeps`, on client mounts only, removes stale names from the kernel's cache.
pub(crate) struct CacheThreads {
    notifications: Arc<Notifications>,
    threads: Vec<JoinHandle<()>>,
    revoke_ttls: Box<dyn Fn() + Send + Sync>,
}

impl CacheThreads {
    pub(crate) fn start<F: Fabric + 'static>(caches: &Arc<KernelCaches<F>>) -> Result<Self> {
        let fs = &caches.fs;
        let (fabric, sweeps) = (Arc::clone(&fs.fabric), Arc::clone(&fs.leases.sweeps));
        let revoke_ttls = Box::new(move || {
            fabric.on_read_lease_end(None);
            sweeps.revoke(|ttls, now| {
                ttls.is_handing_over = true;
                ttls.read_lease_ended(now, TREE)
            });
            sweeps.set_kernel(None);
        });
        let mut threads =
            Self { notifications: Arc::clone(&fs.leases.notifications), threads: Vec::new(), revoke_ttls };
        if fs.is_client_mount {
            let [runner, listener] = [(); 2].map(|()| Arc::clone(&fs.leases.sweeps));
            runner.set_kernel(Some(Arc::<KernelCaches<F>>::clone(caches)));
            threads.spawn("sweeps", move || runner.run())?;
            let own = Arc::clone(fs);
            let on_lease_end = move |ino| {
                if ino == TREE {
                    own.kernel_inodes.each_file(KernelFile::read_lease_ended);
                } else {
                    own.kernel_inodes.with_file(ino, KernelFile::read_lease_ended);
                }
                listener.revoke(|ttls, now| ttls.read_lease_ended(now, ino));
            };
            fs.fabric.on_read_lease_end(Some(Box::new(on_lease_end)));
        }
        let ([workers, timers], own) =
            ([(); 2].map(|()| Arc::clone(&fs.leases.notifications)), Arc::clone(caches));
        let send = move |ino, notification| match notification {
            KernelNotification::Invalidate(span) => own.drop_pages(ino, span, Cause::Update),
            KernelNotification::DropTruncated(start) => {
                own.drop_pages(ino, Span { start, ..Span::ALL }, Cause::Update)
            }
            KernelNotification::ExtendSize(size) => log_failure(ino, own.extend_size(ino, size)),
            KernelNotification::ShrinkSize { size, thread } => own.shrink_size(ino, size, thread),
        };
        threads.spawn("pages", move || workers.run_workers(&send))?;
        threads.spawn("page-timers", move || timers.run_timers())?;
        let (fs, caches, mut seen) = (Arc::clone(fs), Arc::clone(caches), FileVersions::new());
        threads.spawn("revalidate", move || {
            fs.leases.notifications.run_periodically(|| {
                fs.report_slow_files();
                fs.revalidate_eventual(&caches, &mut seen);
                fs.report_refused_creates();
                fs.commit_suspended();
                fs.retry_unqueued();
            });
        })?;
        Ok(threads)
    }

    fn spawn(&mut self, name: &str, run: impl FnOnce() + Send + 'static) -> Result<()> {
        let thread = thread::Builder::new().name(name.into()).spawn(run);
        self.threads.push(thread.map_err(|e| Error::io("cannot start the lease thread", &e))?);
        Ok(())
    }
}

impl Drop for CacheThreads {
    fn drop(&mut self) {
        (self.revoke_ttls)();
        self.notifications.stop();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                kos_types::log!("kos-fuse: a lease thread panicked");
            }
        }
    }
}
