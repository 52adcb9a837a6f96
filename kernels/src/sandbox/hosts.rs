//! Gives the ranks of a distributed job their own `/etc/hosts`. A machine's normal file may map its host name
//! to a loopback address, which a rank would then advertise to the other ranks.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use rustix::mount::{MountFlags, mount_bind, mount_remount};

use super::mounts::{HOSTS, RUN_DIR};
use super::with_context;

/// Bind-mounts an `/etc/hosts` in which the lines in `hosts` replace the machine's entries for the same
/// names.
pub(super) fn install(hosts: &[String]) -> io::Result<()> {
    if hosts.is_empty() || !Path::new(HOSTS).exists() {
        return Ok(());
    }
    let names: BTreeSet<&str> = hosts.iter().flat_map(|line| line.split(' ').skip(1)).collect();
    let is_other = |line: &&str| {
        let words = line.split('#').next().unwrap_or_default().split_whitespace();
        !words.skip(1).any(|name| names.contains(name))
    };
    let known = fs::read_to_string(HOSTS)?;
    let own: BTreeSet<&str> = hosts.iter().map(String::as_str).collect();
    let text: String =
        own.into_iter().chain(known.lines().filter(is_other)).flat_map(|line| [line, "\n"]).collect();
    let file = Path::new(RUN_DIR).join("hosts");
    with_context(HOSTS, fs::write(&file, text))?;
    with_context(HOSTS, mount_bind(&file, HOSTS))?;
    let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    with_context(HOSTS, mount_remount(HOSTS, flags, ""))
}
