//! Lets the kernel cache a private directory and its newest files while this mount is filling the directory.
//!
//! Each create would end a read lease on the directory, so these TTLs rest on the mount's exclusive leases instead.
//! The name cache reports every change and every recall, which revokes them.

use std::time::{Duration, Instant};

use kos_types::lease::Mode;
use kos_types::{Attr, Fabric, Ino};

use super::Fs;
use super::deferred::private_leases;
use crate::arena::boot_micros;
use crate::leases::{TTL_MAX, TtlTracker, whole_file};

impl<F: Fabric> Fs<F> {
    /// Whether only this mount can change the directory or its name.
    pub(crate) fn controls_dir(&self, dir: Ino) -> bool {
        self.leases.names.is_private(dir)
            && self.fabric.may_defer_in(dir)
            && private_leases(dir).iter().all(|lease| self.holds_lease(lease))
    }

    /// Like `grant_ttl`, for a directory that the mount controls.
    pub(super) fn private_dir_ttl(
        &self,
        dir: &Attr,
        thread: u32,
        grants: impl FnOnce(&mut TtlTracker, Instant, &Attr) -> bool,
    ) -> Duration {
        // Each create changes the ctime and the size, but neither affects the kernel's permission checks.
        let stable = Attr { ctime: kos_types::Time::default(), size: 0, ..dir.clone() };
        self.private_ttl(dir.ino, |ttls, now| {
            ttls.note_reply(now, thread, &stable, true);
            // Check under the tracker's lock. A change or a recall is then either visible here, or revokes this TTL.
            let names = &self.leases.names;
            names.is_private(dir.ino)
                && names.attr(dir.ino).as_ref() == Some(dir)
                && grants(ttls, now, &stable)
        })
    }

    /// Returns the TTL for the first GETATTR of a file that was created in a directory that the mount controls.
    /// Another mount cannot reach the file without recalling its lease, which always invalidates the attributes.
    pub(crate) fn new_file_ttl(&self, created: &Attr, thread: u32) -> Duration {
        let ino = created.ino;
        let is_current = !self.has_volatile_attrs(created)
            && !self.is_relaxed(ino)
            && self.holds_lease(&whole_file(ino, Mode::Exclusive))
            && self.attr(ino).is_ok_and(|attr| attr == *created);
        self.private_ttl(ino, |ttls, now| {
            ttls.note_reply(now, thread, created, false);
            is_current && ttls.grant_first_attr_ttl(ino)
        })
    }

    fn private_ttl(&self, ino: Ino, grants: impl FnOnce(&mut TtlTracker, Instant) -> bool) -> Duration {
        let mut ttl = Duration::ZERO;
        self.leases.sweeps.revoke(|ttls, now| {
            if !grants(ttls, now) {
                return Vec::new();
            }
            ttl = Duration::from_micros(self.arena.valid_until().saturating_sub(boot_micros())).min(TTL_MAX);
            ttls.note_private(now, ino)
        });
        ttl
    }
}
