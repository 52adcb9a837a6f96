//! Tracks remote mounts that the leader has fenced because it could not reach them. The latest writes on
//! these mounts may be lost. The administrator is therefore told about them when stopping or upgrading the
//! daemon.

use std::time::Instant;

use kos_rpc::limits::MOUNTS_MAX;

use super::mount_description::MountDescription;
use super::retention::SESSION_RETENTION;

/// The fenced mounts that have not returned, each with the time of its fencing. Entries expire after
/// [`SESSION_RETENTION`].
#[derive(Debug, Default)]
pub(super) struct UnreachableMounts(Vec<(Instant, MountDescription)>);

impl UnreachableMounts {
    /// Records that a mount was fenced.
    pub(super) fn add(&mut self, mount: MountDescription) {
        self.returned(&mount);
        self.0.retain(|(since, _)| since.elapsed() < SESSION_RETENTION);
        if self.0.len() < MOUNTS_MAX {
            self.0.push((Instant::now(), mount));
        }
    }

    /// Removes a mount from the list when it connects again. Entries are matched by IP address and mount
    /// point, so a new mount in the same place also clears the entry.
    pub(super) fn returned(&mut self, mount: &MountDescription) {
        let key_of = |mount: &MountDescription| (mount.addr.map(|addr| addr.ip()), mount.dir.clone());
        let key = key_of(mount);
        self.0.retain(|(_, other)| key_of(other) != key);
    }

    pub(super) fn list(&self) -> Vec<MountDescription> {
        self.0
            .iter()
            .filter(|(since, _)| since.elapsed() < SESSION_RETENTION)
            .map(|(_, mount)| mount.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_is_listed_until_its_mount_point_returns() {
        let mount = |ip: &str, port, dir: &str| MountDescription {
            pid: 0,
            addr: Some((ip.parse::<std::net::IpAddr>().expect("an address"), port).into()),
            node: None,
            dir: dir.into(),
            source: String::new(),
        };
        let mut mounts = UnreachableMounts::default();
        mounts.add(mount("10.0.0.2", 1, "/kos"));
        mounts.add(mount("10.0.0.2", 2, "/kos"));
        mounts.add(mount("10.0.0.3", 3, "/kos"));
        mounts.returned(&mount("10.0.0.3", 4, "/mnt"));
        assert_eq!(mounts.list(), [mount("10.0.0.2", 2, "/kos"), mount("10.0.0.3", 3, "/kos")]);
        mounts.returned(&mount("10.0.0.2", 9, "/kos"));
        assert_eq!(mounts.list(), [mount("10.0.0.3", 3, "/kos")]);
    }
}
