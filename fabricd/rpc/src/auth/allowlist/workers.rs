//! Machines that only run jobs. They never know the signing key, so revoking one needs no new key.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result, lock};
use rustls::pki_types::CertificateDer;

use super::list::WORKER;
use super::{Allowlist, key_fingerprint};
use crate::auth::certificate::worker_number;

/// Each leader counts an absence from its own start, so an outage of the cluster revokes nobody.
const ABSENCE_MAX: Duration = Duration::from_hours(24);

impl Allowlist {
    pub(crate) fn mark_worker(&self, chain: &[CertificateDer<'_>]) -> Result<()> {
        let key = chain.first().and_then(key_fingerprint).unwrap_or_default();
        self.update(|list| {
            let entry = list.machine.get_mut(&key).filter(|entry| matches!(&*entry.who, "mount" | WORKER));
            entry
                .map(|entry| (entry.who, entry.worker) = (WORKER.into(), chain.first().map(worker_number)))
                .ok_or_else(|| {
                    Error::new(
                        Kind::NotPermitted,
                        "a guest cannot run jobs; use a token from `kos init` without --share",
                    )
                })
        })
    }

    /// Returns whether any machine was revoked.
    pub(crate) fn revoke_absent(&self, now: Instant) -> Result<bool> {
        let (mut absent, inner) = (lock(&self.absent_workers), lock(&self.inner));
        let present: BTreeSet<_> = inner
            .connections
            .iter()
            .filter(|(_, socket)| socket.strong_count() > 0)
            .map(|(key, _)| key)
            .collect();
        let missing = inner
            .list
            .machine
            .iter()
            .filter(|(key, entry)| entry.who == WORKER && !entry.forgotten && !present.contains(key));
        *absent = missing.map(|(key, _)| (key.clone(), absent.get(key).copied().unwrap_or(now))).collect();
        drop(inner);
        let is_expired = |key: &String| absent.get(key).is_some_and(|&since| now - since >= ABSENCE_MAX);
        if !absent.keys().any(is_expired) {
            return Ok(false);
        }
        self.update(|list| {
            for (_, entry) in list.machine.iter_mut().filter(|(key, _)| is_expired(key)) {
                (entry.forgotten, entry.at) = (true, None);
            }
            Ok(())
        })?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_worker_that_was_absent_for_a_day_is_revoked() {
        let dir = tempfile::tempdir().expect("a directory");
        let (allowlist, start) = (Allowlist::load(dir.path()).expect("loads"), Instant::now());
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listens");
        let socket = std::sync::Arc::new(
            std::net::TcpStream::connect(listener.local_addr().expect("bound")).expect("connects"),
        );
        lock(&allowlist.inner).list =
            toml::from_str("[machine]\ngone.who = 'worker'\nhere.who = 'worker'\nlaptop.who = 'mount'")
                .expect("parses");
        lock(&allowlist.inner).connections.push(("here".into(), std::sync::Arc::downgrade(&socket)));
        let revoked = [0, 23, 24, 48]
            .map(|hours| allowlist.revoke_absent(start + Duration::from_hours(hours)).expect("saves"));
        assert_eq!(revoked, [false, false, true, false]);
        let list = &lock(&allowlist.inner).list;
        assert_eq!(
            (["gone", "here", "laptop"].map(|key| list.admits(key)), list.closed),
            ([false, true, true], false)
        );
    }
}
