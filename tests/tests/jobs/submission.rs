//! Tests of the many ways in which programs can submit a job by placing a file in the `jobs` directory.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::process::Command;

use kos_tests::second_mount::SecondMount;
use kos_tests::tmpfile::{link, open_tmpfile};
use kos_tests::{Daemon, wait_for};
use kos_types::limits;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags, setxattr, utimensat};

use crate::{JobsDir, SECONDS_MAX, sh, sh_as};

const UTIME: Timespec = Timespec { tv_sec: 1_000_000_000, tv_nsec: 0 };
const SCRIPT: &str = "#!/bin/sh\necho done > $KOS_RESULT/out\n";

/// Submits a script and checks that the job succeeds. `how` is the shell command that submits it. That
/// command gets the script's path as `$1` and the `jobs` directory as `$2`.
fn submit_with(jobs: &JobsDir, how: &str, name: &str) {
    let source = tempfile::Builder::new().prefix("kos-job").tempdir().expect("temporary directory");
    let script = source.path().join(name);
    fs::write(&script, SCRIPT).expect("script");
    let submitted = Command::new("timeout")
        .args([SECONDS_MAX, "bash", "-ec", how, "bash"])
        .arg(&script)
        .arg(&jobs.dir)
        .output()
        .expect("bash");
    assert!(submitted.status.success(), "{how}: {submitted:?}");
    assert_eq!(jobs.wait(name), "0\n", "{how}: {}", jobs.read(name, "status"));
    assert_eq!(jobs.read(name, "result/out"), "done\n", "{how}");
    assert_eq!(jobs.read(name, "spec"), SCRIPT, "{how}");
    assert!(!jobs.dir.join(name).exists(), "{how}: the name stays");
}

/// One mount creates an empty job file, and another mount writes a script into it. The write must submit the
/// job.
#[test]
fn writing_file_created_by_another_mount_submits_it() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let second = SecondMount::mount(&daemon);
    let there = second.dir().join("jobs");
    for (name, maker, writer) in [("one", &there, &jobs.dir), ("two", &jobs.dir, &there)] {
        fs::write(maker.join(name), "").expect("made");
        fs::write(writer.join(name), "#!/bin/sh\nexit 3\n").expect("written");
        assert_eq!(jobs.wait(name), "3\n", "{name}");
    }
    second.umount(false);
    daemon.stop();
}

#[test]
fn common_tools_can_submit_jobs() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    for (name, how) in [
        ("cp", "cp $1 $2"),
        ("cp-preserving", "cp -a $1 $2"),
        ("mv", "mv $1 $2"),
        ("redirected", "cat $1 > $2/redirected"),
        ("two-writers", "(head -n1 $1; tail -n+2 $1) > $2/two-writers"),
        ("appended", "head -n1 $1 > $2/.appended; tail -n+2 $1 >> $2/.appended; mv $2/.appended $2/appended"),
        ("tee", "tee $2/tee < $1 > $1.copy"),
        ("dd", "dd if=$1 of=$2/dd bs=7 conv=fsync status=none"),
        ("rsync", "rsync -a $1 $2/"),
        ("vi", "cd $2; vi -Nu NONE -es -c \"read $1\" -c wq vi </dev/null"),
        ("touched", "touch $2/touched; cat $1 > $2/touched"),
        ("moved-inside", "cp $1 $2/../mem/moved-inside; mv $2/../mem/moved-inside $2/"),
        ("linked", "cp $1 $2/../mem/linked; ln $2/../mem/linked $2/linked"),
        ("part", "cp $1 $2/x.part; mv $2/x.part $2/part"),
        ("install", "install $1 $2/"),
        ("install-as", "install -p -m 700 -o 0 -g 0 $1 $2/install-as"),
        ("rsync-in-place", "rsync -a --inplace $1 $2/"),
        ("shutil-copy", "python3 -c 'import shutil, sys; shutil.copy(*sys.argv[1:])' $1 $2"),
        ("shutil-copy2", "python3 -c 'import shutil, sys; shutil.copy2(*sys.argv[1:])' $1 $2"),
    ] {
        submit_with(&jobs, how, name);
    }
    assert!(jobs.listed().iter().all(|name| name.parse::<u64>().is_ok()), "{:?}", jobs.listed());
    daemon.stop();
    assert_eq!(daemon.fuse_warnings(), [""; 0]);
}

/// Setting attributes on the path of a job file must succeed even after the file has become a job. Copy tools
/// make such calls after closing the file, and the close has already submitted the job.
#[test]
fn setattr_after_close_succeeds_and_job_runs_once() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let path = jobs.dir.join("copied");
    for nth in 1..=3 {
        fs::write(&path, SCRIPT).expect("write");
        let times = Timestamps { last_access: UTIME, last_modification: UTIME };
        utimensat(CWD, &path, &times, AtFlags::empty()).expect("utimensat");
        setxattr(&path, "user.origin", b"elsewhere", XattrFlags::empty()).expect("setxattr");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("chmod");
        assert!(!path.exists() && File::open(&path).is_err(), "the name stays");
        assert_eq!((jobs.wait("copied"), jobs.status("copied", "id")), ("0\n".into(), nth.to_string()));
    }
    // Writing an invalid job file appears to succeed, because the standard library ignores the error from
    // close(2).
    fs::write(&path, "words").expect("write");
    assert!(!path.exists() && jobs.dir.join("rejected/copied").exists());
    File::create_new(&path).expect("another file");
    daemon.stop();
}

/// chmod on the path of a submitted job file must succeed, whatever state the job is in. install(1) needs
/// this, because it calls chmod even after finding that the path no longer exists.
#[test]
fn setattr_by_path_succeeds_in_every_job_state() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let second = SecondMount::mount(&daemon);
    for dir in [jobs.dir.clone(), second.dir().join("jobs")] {
        for (name, text, state) in [
            ("ends", "#!/bin/sh\n", "\"done\""),
            ("runs", "#!/bin/sh\nsleep 60\n", "\"running\""),
            ("waits", "#!/bin/sh\n#KOS --after=runs\n", "\"waiting\""),
        ] {
            let path = dir.join(name);
            fs::write(&path, text).expect("write");
            wait_for(state, || jobs.status(name, "state") == state);
            let is_gone = || !path.exists() && File::open(&path).is_err();
            assert!(is_gone(), "{name} stays");
            chown(&path, Some(0), Some(0)).expect("chown");
            assert!(is_gone(), "{name} stays");
            setxattr(&path, "user.origin", b"elsewhere", XattrFlags::empty()).expect("setxattr");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("chmod");
            assert!(is_gone(), "{name} stays");
            File::create_new(&path).and_then(|_| fs::remove_file(&path)).expect("another file");
        }
        let never = fs::set_permissions(dir.join("never"), fs::Permissions::from_mode(0o755));
        assert_eq!(never.expect_err("no such file").kind(), ErrorKind::NotFound);
        fs::write(jobs.by_name("runs").join("ctl"), "kill").expect("ctl");
    }
    second.umount(false);
    daemon.stop();
}

/// Linking an `O_TMPFILE` file into the `jobs` directory must submit it as a job. The file itself does not
/// gain a name. Some programs use `O_TMPFILE` and linkat(2) to publish a file atomically.
#[test]
fn linking_tmpfile_submits_it() {
    let mut daemon = Daemon::with_tmpfile_support();
    let jobs = JobsDir::of(&daemon);
    for (name, dir) in [("elsewhere", daemon.mem()), ("there", jobs.dir.clone())] {
        let mut file = open_tmpfile(&dir).expect("O_TMPFILE");
        file.write_all(b"words").expect("write");
        assert_eq!(jobs.listed().len(), usize::from(name == "there"));
        let refused = link(&file, &jobs.dir.join(name)).expect_err("no script");
        assert_eq!(refused.raw_os_error(), Some(libc::EINVAL));
        assert!(jobs.why_rejected(name).starts_with("line 1"));
        file.set_len(0).and_then(|()| file.write_all_at(SCRIPT.as_bytes(), 0)).expect("write");
        link(&file, &jobs.dir.join(name)).expect("link");
        assert_eq!(jobs.wait(name), "0\n", "{}", jobs.read(name, "status"));
        assert_eq!(jobs.read(name, "spec"), SCRIPT);
        assert!(!jobs.dir.join(name).exists(), "the name stays");
        assert_eq!(file.metadata().expect("stat").nlink(), 0);
    }
    // Files with certain names, such as an editor's dotfiles, do not become jobs. A link with such a name
    // must create an ordinary file in the `jobs` directory, as a rename does.
    let ignored = open_tmpfile(&jobs.dir).expect("O_TMPFILE");
    ignored.write_all_at(SCRIPT.as_bytes(), 0).expect("write");
    link(&ignored, &jobs.dir.join(".ignored")).expect("link");
    assert_eq!(fs::read_to_string(jobs.dir.join(".ignored")).expect("read"), SCRIPT);
    fs::rename(jobs.dir.join(".ignored"), jobs.dir.join("renamed")).expect("rename");
    assert_eq!(jobs.wait("renamed"), "0\n");
    for dir in ["by-name", "rejected"] {
        let made = open_tmpfile(&jobs.dir.join(dir)).expect_err("nobody makes files there");
        assert_eq!(made.raw_os_error(), Some(libc::EPERM));
    }
    drop(ignored);
    daemon.stop();
    assert_eq!(daemon.fuse_warnings(), [""; 0]);
}

/// The kernel may still cache the name of a file that has just become a job. Reusing the name must create a
/// new file.
#[test]
fn job_file_name_is_reusable_immediately() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let mem = daemon.mem();
    for (n, how) in ["mv first ../jobs/x", "ln first ../jobs/x", "cp first ../jobs/x"].iter().enumerate() {
        let again = format!("{how} && cp second ../jobs/x && cat second > ../jobs/x");
        for name in ["first", "second"] {
            fs::write(mem.join(name), format!("#!/bin/sh\necho {name}\n")).expect("write");
        }
        let submitted = sh(&again, &mem);
        assert!(submitted.status.success(), "{how}: {submitted:?}");
        assert_eq!((jobs.wait("x"), jobs.status("x", "id")), ("0\n".into(), (3 * n + 3).to_string()));
        for (id, wanted) in (3 * n + 1..).zip(["first\n", "second\n", "second\n"]) {
            let spec = fs::read_to_string(jobs.dir.join(id.to_string()).join("spec")).expect("spec");
            assert!(spec.ends_with(wanted), "{how}, job {id}: {spec}");
        }
        drop(fs::remove_file(mem.join("first")));
    }
    daemon.stop();
}

#[test]
fn ignored_names_are_only_files() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    for name in [".hidden", "backup~", "x.tmp", "x.part"] {
        fs::write(jobs.dir.join(name), SCRIPT).expect("write");
        assert_eq!(fs::read_to_string(jobs.dir.join(name)).expect("read"), SCRIPT);
    }
    assert_eq!(jobs.listed(), [".hidden", "backup~", "x.part", "x.tmp"]);
    daemon.stop();
}

/// Tests a job file that is open through several descriptors. The first close creates the job, but the job
/// starts only after the last close. The file's contents at the last close decide whether the job is
/// accepted.
#[test]
fn last_close_decides_acceptance_and_starts_job() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let file = File::create(jobs.dir.join("slow")).expect("create");
    assert!(jobs.by_name("slow").symlink_metadata().is_err(), "nothing is written yet");
    let close = |file: &File| drop(file.try_clone().expect("dup"));
    close(&file);
    assert!(jobs.by_name("slow").symlink_metadata().is_err(), "a close after no write does nothing");
    (&file).write_all(b"#!/bin/sh\necho one\n").expect("write");
    close(&file);
    assert_eq!(jobs.status("slow", "state"), "\"new\"");
    assert!(jobs.dir.join("slow").exists(), "it is still being written");
    file.set_len(0).expect("truncate");
    (&file).write_all(b"#KOS").expect("write");
    close(&file);
    assert!(jobs.by_name("slow").symlink_metadata().is_err(), "the last verdict: refused");
    assert!(jobs.why_rejected("slow").contains("line 1"));
    file.set_len(0).expect("truncate");
    rustix::fs::seek(&file, rustix::fs::SeekFrom::Start(0)).expect("seek");
    (&file).write_all(b"#!/bin/sh\necho two\n").expect("write");
    drop(file);
    assert_eq!(jobs.wait("slow"), "0\n");
    assert_eq!(jobs.read("slow", "stdout"), "two\n");
    assert!(!jobs.dir.join("rejected/slow.error").exists(), "it was accepted in the end");
    daemon.stop();
}

#[test]
fn toml_file_runs_as_job() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    fs::write(daemon.mem().join("data"), vec![7; 100_000]).expect("write");
    let spec = format!(
        "name = \"count\"\ncommand = [\"wc\", \"-c\"]\nargs = [{:?}]\nenv = {{ LANG = \"C\" }}\n",
        daemon.mem().join("data")
    );
    fs::write(jobs.dir.join("job.toml"), spec).expect("drop");
    assert_eq!(jobs.wait("job.toml"), "0\n");
    assert!(jobs.read("job.toml", "stdout").starts_with("100000 "));
    assert_eq!(jobs.status("job.toml", "name"), "\"count\"");
    daemon.stop();
}

#[test]
fn binary_executable_runs_as_job() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let mut program = fs::read("/usr/bin/id").expect("an executable");
    fs::write(jobs.dir.join("id"), &program).expect("drop");
    assert_eq!(jobs.wait("id"), "0\n", "{}", jobs.read("id", "status"));
    assert!(jobs.read("id", "stdout").starts_with("uid=0"));
    assert!(fs::read(jobs.by_name("id").join("spec")).expect("spec") == program);
    // An executable above the size limit is rejected, with the advice to store it under /kos/mem instead.
    program.resize(limits::JOB_SPEC_BYTES_MAX + 1, 0);
    fs::write(jobs.dir.join("large"), &program).expect("write");
    assert!(jobs.why_rejected("large").contains("command = [\"/kos/mem/PROGRAM\"]"));
    daemon.stop();
}

#[test]
fn job_runs_as_submitter_and_inherits_nothing() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let script = "printf '#!/bin/sh\\nid -u; id -g; id -G; pwd; env; ulimit -c; cut -d\" \" -f6 /proc/$$/stat; echo $$' > who && ls -ln by-name/who/";
    let listed = sh_as(4321, script, &jobs.dir);
    assert!(listed.status.success(), "{listed:?}");
    assert_eq!(jobs.wait("who"), "0\n");
    let id = jobs.status("who", "id");
    let own = jobs.dir.join(&id);
    let text = jobs.read("who", "stdout");
    let lines: Vec<_> = text.lines().map(str::trim).collect();
    assert_eq!(lines[..4], ["4321", "4321", "4321 5001 5002", own.join("work").to_str().expect("text")]);
    let mut env: Vec<_> = lines[4..].iter().filter(|line| line.contains('=')).copied().collect();
    env.sort_unstable();
    let wanted = [
        format!("HOME={}", daemon.mount().join("home/4321").display()),
        "KOS_ATTEMPT=1".to_owned(),
        "KOS_CPUS=1".to_owned(),
        format!("KOS_JOB_ID={id}"),
        format!("KOS_MOUNT={}", daemon.mount().display()),
        format!("KOS_RESULT={}", own.join("result").display()),
        "KOS_SRUN=native".to_owned(),
        "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin".to_owned(),
        format!("PWD={}", own.join("work").display()),
        "USER=4321".to_owned(),
    ];
    assert_eq!(env, wanted);
    let [.., core, session, pid] = lines[..] else { panic!("{text}") };
    assert_eq!((core, session), ("0", pid), "no core files, and a session of its own");
    fs::write(jobs.dir.join("fds"), "command = [\"ls\", \"/proc/self/fd\"]").expect("drop");
    assert_eq!((jobs.wait("fds"), jobs.read("fds", "stdout")), ("0\n".into(), "0\n1\n2\n3\n".into()));
    fs::write(jobs.dir.join("signals"), "command = \"grep -E 'Sig(Ign|Blk)' /proc/self/status\"")
        .expect("drop");
    assert_eq!(jobs.wait("signals"), "0\n");
    let signals = jobs.read("signals", "stdout");
    for line in signals.lines() {
        let (_, mask) = line.split_once('\t').expect("a mask");
        // Ignore signals 32 and 33, which the C library reserves and does not let programs change.
        let mask = u64::from_str_radix(mask, 16).expect("hexadecimal") & !(3 << 31);
        assert_eq!(mask, 0, "{signals}");
    }
    // A user who may not read the job file may not inspect the job either.
    let secret = sh_as(4321, "umask 077; printf '#!/bin/sh\\n' > secret; cat by-name/secret/wait", &jobs.dir);
    assert!(secret.status.success(), "{secret:?}");
    assert!(!sh_as(4322, &format!("cat {}/status", jobs.status("secret", "id")), &jobs.dir).status.success());
    assert!(!sh_as(4322, &format!("echo kill > {id}/ctl"), &jobs.dir).status.success());
    assert!(!sh_as(4322, &format!("rm -rf {id}/"), &jobs.dir).status.success());
    assert!(sh("ls", &own).status.success());
    daemon.stop();
}

/// A program's job must still run if another mount replaces the job file while the program has it open. `kos
/// submit` does that when the file's writer seems dead, but the writer may only be disconnected.
#[test]
fn writer_keeps_its_job_when_another_mount_takes_the_name() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let second = SecondMount::mount(&daemon);
    let file = File::create(second.dir().join("jobs/shared")).expect("create");
    file.try_clone().expect("dup").write_all(b"#!/bin/sh\necho first\n").expect("write");
    assert!(sh("rm shared; echo 'command = \"true\"' > shared", &jobs.dir).status.success());
    let mut id = [0_u8; 1];
    rustix::fs::fgetxattr(&file, kos_types::JOB_ID_XATTR, &mut id).expect("the job's ID");
    drop(file);
    assert_eq!((&id, jobs.status("shared", "id")), (b"1", "2".into()));
    assert_eq!((jobs.wait("../1"), jobs.read("../1", "stdout")), ("0\n".into(), "first\n".into()));
    second.umount(false);
    daemon.stop();
}
