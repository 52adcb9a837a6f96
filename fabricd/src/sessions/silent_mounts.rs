//! Tracks remote mounts that were fenced for being unreachable. They are reported to an administrator who
//! stops or upgrades the daemon, because their latest writes may be lost.

use std::time::Instant;

use kos_rpc::limits::MOUNTS_MAX;

use super::{KEPT, Who};

/// The fenced mounts that have not returned, each with the time of its fencing. Entries expire after
/// [`KEPT`].
#[derive(Debug, Default)]
pub(super) struct SilentMounts(Vec<(Instant, Who)>);

impl SilentMounts {
    /// Records that a mount was fenced.
    pub(super) fn add(&mut self, who: Who) {
        self.returned(&who);
        self.0.retain(|(since, _)| since.elapsed() < KEPT);
        if self.0.len() < MOUNTS_MAX {
            self.0.push((Instant::now(), who));
        }
    }

    /// Removes the entry with the same IP address and mount point, because that mount has returned or was
    /// replaced.
    pub(super) fn returned(&mut self, who: &Who) {
        let place = |who: &Who| (who.addr.map(|addr| addr.ip()), who.dir.clone());
        let here = place(who);
        self.0.retain(|(_, other)| place(other) != here);
    }

    pub(super) fn list(&self) -> Vec<Who> {
        self.0.iter().filter(|(since, _)| since.elapsed() < KEPT).map(|(_, who)| who.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_is_there_until_its_machine_has_that_mount_again() {
        let who = |ip: &str, port, dir: &str| Who {
            pid: 0,
            addr: Some((ip.parse::<std::net::IpAddr>().expect("an address"), port).into()),
            node: None,
            dir: dir.into(),
            source: String::new(),
        };
        let mut silent = SilentMounts::default();
        silent.add(who("10.0.0.2", 1, "/kos"));
        silent.add(who("10.0.0.2", 2, "/kos"));
        silent.add(who("10.0.0.3", 3, "/kos"));
        silent.returned(&who("10.0.0.3", 4, "/mnt"));
        assert_eq!(silent.list(), [who("10.0.0.2", 2, "/kos"), who("10.0.0.3", 3, "/kos")]);
        silent.returned(&who("10.0.0.2", 9, "/kos"));
        assert_eq!(silent.list(), [who("10.0.0.3", 3, "/kos")]);
    }
}
