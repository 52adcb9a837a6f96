//! Tests that changing a file's contents or owner clears setuid, setgid and file capabilities, as on a local
//! filesystem.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::thread;

use rustix::fs::{FallocateFlags, XattrFlags, copy_file_range, fallocate, getxattr, setxattr};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::{LiveMount, put};

const NOBODY: u32 = 65534;

/// Runs `act` on a new thread as an unprivileged user. Other threads keep their credentials.
fn as_nobody(act: impl FnOnce() + Send) {
    thread::scope(|scope| {
        scope.spawn(|| {
            for call in [libc::SYS_setresgid, libc::SYS_setresuid] {
                #[expect(unsafe_code, reason = "std and rustix change a whole process or nothing")]
                // SAFETY: the call takes three numbers and touches no memory.
                let done = unsafe { libc::syscall(call, NOBODY, NOBODY, NOBODY) };
                assert_eq!(done, 0, "this test needs root");
            }
            act();
        });
    });
}

/// Creates a file that root owns and everyone may write, with the setuid and setgid bits set. Returns the
/// open file, and a function that reads its current mode.
fn setuid(live: &LiveMount, name: &str) -> (File, impl Fn() -> u32) {
    let path = live.path(name);
    put(&path, &[1; 10_000]);
    fs::set_permissions(&path, Permissions::from_mode(0o6777)).expect("chmod");
    let file = OpenOptions::new().read(true).write(true).open(&path).expect("open");
    (file, move || fs::metadata(&path).expect("stat").mode() & 0o7777)
}

type Change = fn(&File, &Path);

/// The operations that modify a file's contents.
const CHANGES: [(&str, Change); 8] = [
    ("write", |file, _| file.write_all_at(b"new", 5).expect("write")),
    ("append", |_, path| {
        OpenOptions::new()
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(b"new"))
            .expect("append");
    }),
    ("ftruncate", |file, _| file.set_len(5).expect("truncate")),
    ("O_TRUNC", |_, path| drop(File::create(path).expect("open"))),
    ("fallocate", |file, _| fallocate(file, FallocateFlags::empty(), 0, 20_000).expect("fallocate")),
    ("punch", |file, _| {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(file, punch, 0, 5000).expect("punch");
    }),
    ("zero range", |file, _| fallocate(file, FallocateFlags::ZERO_RANGE, 0, 5000).expect("zero range")),
    ("copy_file_range", |file, _| {
        let copied = copy_file_range(file, Some(&mut 0), file, Some(&mut 20_000), 5000).expect("copy");
        assert_eq!(copied, 5000);
    }),
];

#[test]
fn a_change_by_others_clears_setuid_and_setgid_and_one_by_root_does_not() {
    let live = LiveMount::new();
    for (name, change) in CHANGES {
        let (file, mode) = setuid(&live, name);
        change(&file, &live.path(name));
        assert_eq!(mode(), 0o6777, "{name} by root");
        as_nobody(|| change(&file, &live.path(name)));
        assert_eq!(mode(), 0o777, "{name} by others");
    }
    let (file, mode) = setuid(&live, "chown");
    chown(live.path("chown"), Some(NOBODY), None).expect("chown");
    assert_eq!(mode(), 0o777, "chown by root too");
    // Without group execute permission, setgid grants no privilege and is not cleared.
    file.set_permissions(Permissions::from_mode(0o2767)).expect("chmod");
    as_nobody(|| file.write_all_at(b"new", 5).expect("write"));
    assert_eq!(mode(), 0o2767);
}

#[test]
fn any_change_clears_capabilities() {
    let live = LiveMount::new();
    // The raw value of the xattr `security.capability`, in format revision 2. It sets the "effective" flag
    // and permits the first 32 capabilities.
    let capability = [&[1, 0, 0, 2], &[255; 4][..], &[0; 12]].concat();
    let name = "security.capability";
    let chown: (&str, Change) = ("chown", |_, path| chown(path, Some(NOBODY), None).expect("chown"));
    for (what, change) in CHANGES.into_iter().chain([chown]) {
        let path = live.path(what);
        put(&path, &[1; 10_000]);
        let file = OpenOptions::new().read(true).write(true).open(&path).expect("open");
        for _ in 0..2 {
            setxattr(&path, name, &capability, XattrFlags::empty()).expect("setxattr");
            assert_eq!(getxattr(&path, name, &mut [0; 64]), Ok(capability.len()));
            change(&file, &path);
            assert_eq!(getxattr(&path, name, &mut [0; 64]), Err(rustix::io::Errno::NODATA), "{what}");
        }
    }
}

/// A write that bypasses the page cache must clear the file's capabilities. The kernel does not clear them
/// for such writes, so the mount has to.
#[test]
fn streamed_write_clears_capabilities() {
    let live = LiveMount::new();
    let (path, name) = (live.path("file"), "security.capability");
    let capability = [&[1, 0, 0, 2], &[255; 4][..], &[0; 12]].concat();
    let file = File::create(&path).expect("create");
    for _ in 0..3 {
        file.write_all_at(b"program", 0).expect("write");
        setxattr(&path, name, &capability, XattrFlags::empty()).expect("setxattr");
        file.write_all_at(b"another", 0).expect("write");
        assert_eq!(getxattr(&path, name, &mut [0; 64]), Err(rustix::io::Errno::NODATA));
    }
}

/// Once a write has cleared the setuid bit, the program must no longer run as setuid. This must hold
/// immediately, although the kernel caches a file's mode for a second.
#[test]
fn modified_executable_loses_setuid_immediately() {
    let live = LiveMount::new();
    let path = live.path("id");
    fs::copy("/usr/bin/id", &path).expect("copy");
    let run = || {
        loop {
            match Command::new(&path).arg("-u").uid(NOBODY).gid(NOBODY).output() {
                Ok(out) => return String::from_utf8(out.stdout).expect("a number").trim().to_owned(),
                // Retry on ETXTBSY. If another test forks, its child inherits this test's writable
                // descriptor. The file cannot be executed until that child calls exec.
                Err(e) if e.kind() == ErrorKind::ExecutableFileBusy => thread::yield_now(),
                Err(e) => panic!("{e}"),
            }
        }
    };
    for _ in 0..5 {
        fs::set_permissions(&path, Permissions::from_mode(0o4777)).expect("chmod");
        assert_eq!(run(), "0", "it is setuid");
        as_nobody(|| {
            let mut file = OpenOptions::new().append(true).open(&path).expect("open");
            file.write_all(b"changed").expect("append");
        });
        assert_eq!(run(), NOBODY.to_string(), "and not any more");
    }
}

/// A write or truncation by root must clear the setuid bit if root lacks `CAP_FSETID`. The mount learns this
/// from a flag that the kernel sets in the request.
#[test]
fn root_without_cap_fsetid_clears_setuid() {
    let live = LiveMount::with_backend("dev");
    let changes = CHANGES.into_iter().filter(|(name, _)| ["write", "ftruncate", "O_TRUNC"].contains(name));
    for (name, change) in changes {
        let (file, mode) = setuid(&live, name);
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut own = capabilities(None).expect("capabilities");
                own.effective.remove(CapabilitySet::FSETID);
                set_capabilities(None, own).expect("fewer capabilities");
                change(&file, &live.path(name));
            });
        });
        assert_eq!(mode(), 0o777, "{name}");
    }
}
