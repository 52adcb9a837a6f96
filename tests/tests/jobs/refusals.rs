//! Tests of rejected job submissions and of how the errors are reported.

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};

use kos_tests::{Daemon, wait_for};

use crate::{JobsDir, sh, sh_as};

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err().expect("refused").raw_os_error()
}

#[test]
fn a_bad_specification_fails_the_close_and_says_why() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let source = tempfile::tempdir().expect("temporary directory");
    for (text, line) in [
        ("#!/bin/sh\n#KOS --color=red\n", "line 2: unknown key \"color\""),
        ("command = \"true\"\ncolour = \"x\"\n", "line 2: unknown key \"colour\""),
        ("just words\n", "line 1: the file is neither valid TOML"),
    ] {
        fs::write(source.path().join("bad"), text).expect("write");
        for how in ["cp", "mv"] {
            let submitted = sh(&format!("{how} bad {}", jobs.dir.display()), source.path());
            let output = String::from_utf8_lossy(&submitted.stderr).into_owned();
            assert!(
                !submitted.status.success() && output.contains("Invalid argument"),
                "{how} {text}: {output}"
            );
            assert!(jobs.why_rejected("bad").starts_with(line), "{}", jobs.why_rejected("bad"));
            fs::write(source.path().join("bad"), text).expect("write");
        }
        assert_eq!(fs::read_to_string(jobs.dir.join("rejected/bad")).expect("kept"), text);
    }
    assert_eq!(jobs.listed(), [""; 0]);
    fs::write(source.path().join("bad"), "#!/bin/sh\n").expect("write");
    let submitted = sh(&format!("cp bad {}", jobs.dir.display()), source.path());
    assert!(submitted.status.success(), "{submitted:?}");
    assert_eq!(jobs.wait("bad"), "0\n");
    assert_eq!(fs::read_dir(jobs.dir.join("rejected")).expect("lists").count(), 0, "it was accepted");
    let large = vec![b'#'; (1 << 20) + 1];
    fs::write(source.path().join("large"), [&b"#!/bin/sh\n"[..], &large].concat()).expect("write");
    let submitted = sh(&format!("cp large {}", jobs.dir.display()), source.path());
    assert!(!submitted.status.success() && jobs.why_rejected("large").contains("1 MiB"));
    // Renaming or linking an invalid file into the directory fails immediately and leaves the source in
    // place.
    for name in ["mem/wrong", "mem/other"] {
        fs::write(daemon.mount().join(name), "words").expect("write");
    }
    let wrong = daemon.mem().join("wrong");
    assert_eq!(errno(fs::rename(&wrong, jobs.dir.join("wrong"))), Some(libc::ENOEXEC));
    assert_eq!(errno(fs::hard_link(&wrong, jobs.dir.join("wrong"))), Some(libc::EINVAL));
    assert!(wrong.exists() && jobs.why_rejected("wrong").starts_with("line 1"));
    daemon.stop();
}

/// An invalid job file must be in `jobs/rejected` by the time close(2) returns. The daemon must not wait for
/// the FUSE release request, which comes later. The test delays that request by keeping a duplicate
/// descriptor open.
#[test]
fn rejected_file_is_saved_before_close_returns() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let rejected = jobs.dir.join("rejected/bad");
    let mut file = File::create(jobs.dir.join("bad")).expect("create");
    let mut copy = file.try_clone().expect("dup");
    file.write_all(b"just words\n").expect("write");
    // Simulate a forked child that closes its descriptor and ignores the error. The writer must still get the
    // error.
    drop(file.try_clone().expect("dup"));
    #[expect(unsafe_code, reason = "the standard library hides the error of close")]
    // SAFETY: `into_raw_fd` gives up ownership of the descriptor, so nothing else closes it.
    let closed = unsafe { libc::close(file.into_raw_fd()) };
    assert_eq!((closed, io::Error::last_os_error().raw_os_error()), (-1, Some(libc::EINVAL)));
    assert_eq!(fs::read_to_string(&rejected).expect("kept"), "just words\n");
    assert_eq!(jobs.listed(), [""; 0]);
    // The file is still open through `copy`, so it can still be corrected. Closing `copy` then submits the
    // job.
    copy.set_len(0).and_then(|()| copy.rewind()).expect("truncate");
    copy.write_all(b"#!/bin/sh\n").expect("write");
    drop(copy);
    assert_eq!(jobs.wait("bad"), "0\n");
    assert!(!rejected.exists(), "it was accepted");
    daemon.stop();
}

#[test]
fn other_kinds_of_files_are_refused() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let (dir, mem) = (&jobs.dir, daemon.mem());
    let eperm = Some(libc::EPERM);
    assert_eq!(errno(symlink("/bin/true", dir.join("link"))), eperm);
    assert_eq!(errno(fs::create_dir(dir.join("dir"))), eperm);
    assert_eq!(errno(fs::create_dir(dir.join("by-name/dir"))), eperm);
    assert_eq!(errno(File::create(dir.join("rejected/x"))), eperm);
    assert_eq!(errno(fs::remove_dir(dir.join("by-name"))), eperm);
    assert_eq!(errno(File::create(dir.join("17"))), Some(libc::EINVAL));
    assert_eq!(errno(File::create(dir.join("n".repeat(250)))), Some(libc::ENAMETOOLONG));
    let fifo = sh("mkfifo fifo && mv fifo ../jobs/", &mem);
    assert!(!fifo.status.success(), "{fifo:?}");
    symlink("/bin/true", mem.join("link")).expect("symlink");
    assert_eq!(errno(fs::rename(mem.join("link"), dir.join("link"))), eperm);
    fs::create_dir(mem.join("dir")).expect("mkdir");
    assert_eq!(errno(fs::rename(mem.join("dir"), dir.join("dir"))), eperm);
    for mode in [0o4755, 0o2755, 0o757] {
        let path = mem.join("mode");
        fs::write(&path, "#!/bin/sh\n").expect("write");
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("chmod");
        assert_eq!(errno(fs::rename(&path, dir.join("mode"))), eperm, "{mode:o}");
        assert_eq!(errno(fs::hard_link(&path, dir.join("mode"))), eperm, "{mode:o}");
    }
    assert_eq!(jobs.listed(), [""; 0]);
    // A group-writable file, as created under `umask 002`, is accepted if the group is the user's own.
    fs::write(mem.join("own"), "#!/bin/sh\n").expect("write");
    fs::set_permissions(mem.join("own"), fs::Permissions::from_mode(0o775)).expect("chmod");
    fs::rename(mem.join("own"), dir.join("own")).expect("a job");
    assert_eq!(jobs.wait("own"), "0\n");
    fs::write(mem.join("shared"), "#!/bin/sh\n").expect("write");
    std::os::unix::fs::chown(mem.join("shared"), None, Some(7)).expect("chgrp");
    fs::set_permissions(mem.join("shared"), fs::Permissions::from_mode(0o775)).expect("chmod");
    assert_eq!(errno(fs::rename(mem.join("shared"), dir.join("shared"))), eperm);
    daemon.stop();
}

#[test]
fn file_owned_by_another_user_is_rejected() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let mem = daemon.mem();
    let made = sh_as(4321, "printf '#!/bin/sh\\nid -u' > theirs", &mem);
    assert!(made.status.success(), "{made:?}");
    let (from, to) = (mem.join("theirs"), jobs.dir.join("theirs"));
    assert_eq!(errno(fs::rename(&from, &to)), Some(libc::EPERM), "not even for root");
    assert_eq!(errno(fs::hard_link(&from, &to)), Some(libc::EPERM));
    assert!(jobs.why_rejected("theirs").contains("another user"));
    let own = sh_as(4321, "mv theirs ../jobs/", &mem);
    assert!(own.status.success(), "{own:?}");
    assert_eq!((jobs.wait("theirs"), jobs.read("theirs", "stdout")), ("0\n".into(), "4321\n".into()));
    // A job file that root created and then gave to another user must not run as root.
    let given = File::create(jobs.dir.join("given")).expect("create");
    std::os::unix::fs::fchown(&given, Some(4321), Some(4321)).expect("chown");
    let written = sh_as(4321, "printf '#!/bin/sh\\nid -u' > given; true", &jobs.dir);
    assert!(written.status.success(), "{written:?}");
    drop(given);
    assert!(jobs.by_name("given").symlink_metadata().is_err());
    assert!(jobs.why_rejected("given").contains("another user"));
    // A new job file is writable only by its owner, regardless of the umask.
    let open = sh("umask 0; touch open; stat -c %a open", &jobs.dir);
    assert_eq!(open.stdout, b"644\n");
    daemon.stop();
}

#[test]
fn job_control_files_reject_invalid_changes() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    fs::write(jobs.dir.join("x"), "#!/bin/sh\n").expect("drop");
    assert_eq!(jobs.wait("x"), "0\n");
    let own = jobs.by_name("x");
    assert_eq!(errno(fs::write(own.join("ctl"), "dance\n")), Some(libc::EINVAL));
    assert_eq!(errno(fs::write(own.join("status"), "done\n")), Some(libc::EPERM));
    assert_eq!(errno(fs::rename(own.join("status"), own.join("other"))), Some(libc::EPERM));
    assert_eq!(errno(fs::rename(own.join("stdout"), own.join("status"))), Some(libc::EPERM));
    assert_eq!(errno(File::create_new(own.join("wait"))), Some(libc::EEXIST));
    assert_eq!(errno(fs::rename(jobs.dir.join("1"), daemon.mem().join("1"))), Some(libc::EPERM));
    fs::write(own.join("ctl"), "kill\n").expect("a job that ended is left alone");
    assert_eq!(jobs.status("x", "state"), "\"done\"");
    // Copying a job's virtual file to another path on the same mount must work.
    let copied =
        sh("cat status > ../../mem/status && cp status ../../mem/copy && cmp status ../../mem/copy", &own);
    assert!(copied.status.success(), "{copied:?}");
    daemon.stop();
}

#[test]
fn private_job_shows_neither_in_its_rejection_nor_in_the_queue() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let script =
        "umask 077; echo 'secret = 1' > bad; printf '#!/bin/sh\\n#KOS --name=secret --cpus=999\\n' > waits";
    assert!(sh_as(4321, script, &jobs.dir).status.success());
    let may_read = |uid| sh_as(uid, "grep secret rejected/bad.error", &jobs.dir).status.success();
    assert!(may_read(4321) && !may_read(4322));
    let queue = || fs::read_to_string(daemon.mount().join("sched/queue")).expect("the queue");
    wait_for("the anonymous entry", || queue() == "1\t-\tthis job is private\n");
    daemon.stop();
}
