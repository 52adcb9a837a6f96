//! Gives a job a private `/etc/hosts`, which is needed in these cases:
//!
//! - The job runs on several machines. A machine's `/etc/hosts` may map its host name to a loopback address,
//!   which a task would then advertise to the other tasks.
//! - The job runs in a container image. An image's `/etc/hosts` is usually empty, because container engines
//!   provide the contents.
//! - The job has only a loopback interface, or its own host name. Programs such as torchrun connect to their own host
//!   name, which must then be a loopback address.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::path::Path;

use super::bind_mount::replace_file;
use super::users::as_submitter;
use super::with_context;
use crate::Task;

/// The machine's static table of host names.
pub(super) const HOSTS: &str = "/etc/hosts";
/// The size limit of a job's `/etc/hosts`.
const BYTES_MAX: u64 = 1 << 20;

/// Bind-mounts the task's own `/etc/hosts`, if it needs one. `staging` is a private directory for the file.
pub(super) fn install(task: &Task, staging: &Path) -> io::Result<()> {
    // For a task with network access, the machine's file has already been mounted over an image's.
    let (is_offline, has_ranks) = (!task.network, !task.hosts.is_empty());
    if !(has_ranks || is_offline || task.site.hostname.is_some()) || !Path::new(HOSTS).is_file() {
        return Ok(());
    }
    let mut known = Vec::new();
    let read = as_submitter(task, || File::open(HOSTS)?.take(BYTES_MAX + 1).read_to_end(&mut known));
    let read = read.and_then(|len| match len as u64 {
        ..=BYTES_MAX => Ok(()),
        _ => Err(io::Error::other(format!("the file is larger than {} MiB", BYTES_MAX >> 20))),
    });
    match read {
        // The task cannot reach the other hosts anyway.
        Err(_) if is_offline => known.clear(),
        read => with_context(HOSTS, read)?,
    }
    let (known, system) = (String::from_utf8_lossy(&known), rustix::system::uname());
    let (mut text, own) = (with_ranks(&known, &task.hosts), system.nodename().to_string_lossy());
    if is_offline {
        text = on_loopback(&text, &own);
        add_loopback(&mut text, "localhost");
    }
    add_loopback(&mut text, &own);
    if text == known { Ok(()) } else { replace_file(HOSTS.as_ref(), text.as_bytes(), staging) }
}

/// Moves the entries for the host `own`, with all their aliases, to the loopback address.
fn on_loopback(text: &str, own: &str) -> String {
    let move_line = |line: &str| {
        let address = line.split_whitespace().next().and_then(|address| address.parse::<IpAddr>().ok());
        if names(line).any(|name| name == own) && !address.is_some_and(|address| address.is_loopback()) {
            format!("127.0.0.1 {}\n", names(line).collect::<Vec<_>>().join(" "))
        } else {
            format!("{line}\n")
        }
    };
    text.lines().map(move_line).collect()
}

/// Returns the host names in one line of a hosts file.
fn names(line: &str) -> impl Iterator<Item = &str> {
    line.split('#').next().unwrap_or_default().split_whitespace().skip(1)
}

/// Adds the machines of a distributed job to a hosts file, and returns the new contents. `known` is the
/// existing file, and `ranks` holds the lines to add. Existing lines for the same host names are dropped.
fn with_ranks(known: &str, ranks: &[String]) -> String {
    let own: BTreeSet<&str> = ranks.iter().map(String::as_str).collect();
    let replaced: BTreeSet<&str> = own.iter().copied().flat_map(names).collect();
    let others = known.lines().filter(|line| !names(line).any(|name| replaced.contains(name)));
    own.into_iter().chain(others).flat_map(|line| [line, "\n"]).collect()
}

/// Maps `name` to the loopback addresses, unless the file has an entry for it.
fn add_loopback(text: &mut String, name: &str) {
    if !text.lines().flat_map(names).any(|known| known == name) {
        *text += &format!("127.0.0.1 {name}\n::1 {name}\n");
    }
}
