//! Adds a job's user and groups to its `/etc/passwd` and `/etc/group`. The sandbox hides the socket of the machine's
//! name service, and an image knows only its own accounts.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::path::Path;

use kos_types::accounts::Account;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2, readlinkat};
use rustix::io::Errno;

use super::users::as_submitter;
use super::{paths, with_context};
use crate::Task;

const PASSWD: &str = "/etc/passwd";
const GROUP: &str = "/etc/group";
const BYTES_MAX: u64 = 8 << 20;

/// Returns the files that the task needs its own versions of, with their contents. `image` is the image's root.
pub(super) fn files(task: &Task, image: Option<&OwnedFd>) -> io::Result<Vec<(&'static Path, Vec<u8>)>> {
    let Some((account, home)) = task.site.account.as_ref().zip(paths::home_of(task)) else {
        return Ok(Vec::new());
    };
    // A mount point cannot be added to a directory that is a link.
    if image.is_some_and(|root| readlinkat(root, "etc", Vec::new()).is_ok()) {
        return Ok(Vec::new());
    }
    let mut changed = Vec::new();
    for path in [PASSWD, GROUP] {
        let old = with_context(path, as_submitter(task, || read(path, image)))?;
        let Some(old) = old.or_else(|| image.map(|_| Vec::new())) else { continue };
        let new = match path {
            PASSWD => with_user(&old, account, (task.gid, home), image.is_some()),
            _ => with_groups(&old, account),
        };
        changed.extend(new.map(|new| (Path::new(path), new)));
    }
    Ok(changed)
}

fn read(path: &str, image: Option<&OwnedFd>) -> io::Result<Option<Vec<u8>>> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let opened = match image {
        Some(root) => openat2(root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT),
        None => openat2(CWD, path, flags, Mode::empty(), ResolveFlags::empty()),
    };
    let (file, mut text) = match opened {
        Err(Errno::NOENT | Errno::NOTDIR) => return Ok(None),
        file => (File::from(file?), Vec::new()),
    };
    if file.take(BYTES_MAX + 1).read_to_end(&mut text)? as u64 > BYTES_MAX {
        return Err(io::Error::other(format!("the file is larger than {} MiB", BYTES_MAX >> 20)));
    }
    Ok(Some(text))
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|&byte| byte == b'\n').filter(|line| !line.is_empty())
}

fn fields(line: &[u8]) -> Vec<&[u8]> {
    line.split(|&byte| byte == b':').collect()
}

/// Finds an entry by its numeric ID, which is the third field in both files.
fn find(text: &[u8], id: u32) -> Option<&[u8]> {
    let id = id.to_string();
    lines(text).find(|line| line.split(|&byte| byte == b':').nth(2) == Some(id.as_bytes()))
}

fn field(text: &str) -> String {
    text.replace([':', '\n'], " ")
}

fn joined<'a>(lines: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    lines.flat_map(|line| [line, b"\n"]).flatten().copied().collect()
}

/// Returns `passwd` with an entry that names the job's home, which programs such as `sshd` prefer to `HOME`. An image
/// keeps its own entry for the same ID. Returns `None` if nothing changes.
fn with_user(passwd: &[u8], account: &Account, (gid, home): (u32, &Path), is_image: bool) -> Option<Vec<u8>> {
    let (user, home) = (&account.user, field(&home.to_string_lossy()));
    let Some(own) = find(passwd, user.uid) else {
        let shell = if is_image { "/bin/sh" } else { &user.shell };
        let (name, uid, full_name) = (field(&user.name), user.uid, field(&user.full_name));
        let added = format!("{name}:x:{uid}:{gid}:{full_name}:{home}:{}", field(shell));
        return Some(joined(lines(passwd).chain([added.as_bytes()])));
    };
    let mut new = fields(own);
    *new.get_mut(5).filter(|old| !is_image && **old != home.as_bytes())? = home.as_bytes();
    let new = new.join(&b':');
    Some(joined(lines(passwd).map(|line| if line == own { &new } else { line })))
}

fn with_groups(group: &[u8], account: &Account) -> Option<Vec<u8>> {
    let missing = account.groups.iter().filter(|(gid, _)| find(group, *gid).is_none());
    let added: Vec<_> =
        missing.map(|(gid, name)| format!("{}:x:{gid}:{}", field(name), field(&account.user.name))).collect();
    (!added.is_empty()).then(|| joined(lines(group).chain(added.iter().map(String::as_bytes))))
}

#[cfg(test)]
mod tests {
    use kos_types::accounts::User;

    use super::*;

    #[test]
    fn entries_are_added_or_given_the_home_of_the_job() {
        let (name, full_name, shell) = ("ann".into(), "Ann:\nB".into(), "/bin/zsh".into());
        let user = User { name, uid: 2_000_000_001, full_name, home: "/home/ann".into(), shell };
        let account = Account { user, groups: vec![(0, "root".into()), (7, "domain users".into())] };
        let passwd = |old: &str, is_image| {
            with_user(old.as_bytes(), &account, (7, Path::new("/h")), is_image)
                .map(|new| String::from_utf8(new).expect("text"))
        };
        assert_eq!(
            passwd("r:x:0:0::/:", false).as_deref(),
            Some("r:x:0:0::/:\nann:x:2000000001:7:Ann  B:/h:/bin/zsh\n")
        );
        assert_eq!(passwd("", true).as_deref(), Some("ann:x:2000000001:7:Ann  B:/h:/bin/sh\n"));
        let known = "a:x:2000000001:1:A:/home/a:/bin/sh\n";
        assert_eq!([passwd(known, false), passwd(known, true)], [Some(known.replace("/home/a", "/h")), None]);
        assert_eq!(passwd(&known.replace("/home/a", "/h"), false), None);
        assert_eq!(with_groups(b"root:x:0:\n", &account), Some(b"root:x:0:\ndomain users:x:7:ann\n".into()));
        assert_eq!(with_groups(b"root:x:0:\nu:x:7:\n", &account), None);
    }
}
