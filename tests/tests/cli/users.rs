//! Tests of a node run by an unprivileged user, which mounts through fusermount3.
//!
//! Each test re-executes itself in a mount namespace in which all users can open /dev/fuse, as udev normally
//! arranges. The tests therefore do not depend on the permissions of the host's device.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use kos_tests::{Rng, binary, is_mounted};
use memmap2::{Mmap, MmapMut};
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::test_env::*;

/// The unprivileged user, `nobody`. fusermount3 requires a user that is listed in /etc/passwd.
const USER: u32 = 65534;
const INSIDE: &str = "KOS_TEST_INSIDE";
/// A script that makes /dev/fuse accessible to all users and mounts fusectl, as udev and systemd normally do.
const SETUP: &str = "mount -t tmpfs none /mnt && mknod /mnt/fuse c 10 229 && chmod 666 /mnt/fuse &&
    mount --bind /mnt/fuse /dev/fuse &&
    { mountpoint -q /sys/fs/fuse/connections || mount -t fusectl none /sys/fs/fuse/connections; } && exec \"$@\"";

/// Makes sure that the named test runs in a mount namespace that the `SETUP` script has prepared.
///
/// Returns true if this process is already in such a namespace. The caller should then run the test's body.
///
/// Otherwise, reruns the test in a child process inside a new namespace, asserts that it passes, and returns
/// false. The caller then has nothing left to do.
fn is_in_namespace(test: &str) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-c", SETUP, "sh"]);
    command.arg(std::env::current_exe().expect("own path")).args(["--exact", test, "--nocapture"]);
    let output = expect(
        {
            command.env(INSIDE, "1");
            command
        },
        0,
    );
    assert!(output.contains("1 passed"), "{output}");
    false
}

/// Creates a test environment owned by `USER`, with the binaries bind-mounted where that user can run them.
fn user_env() -> TestEnv {
    let env = TestEnv::new();
    let root = env.root.path();
    chown(root, Some(USER), Some(USER)).expect("chown");
    fs::set_permissions(root, Permissions::from_mode(0o755)).expect("chmod");
    let programs = root.join("bin");
    fs::create_dir(&programs).expect("mkdir");
    mount_bind(binary("kos").parent().expect("directory"), &programs).expect("bind");
    env
}

/// Runs `kos` as `USER`, asserts its exit code, and returns its output.
fn kos(env: &TestEnv, args: &[&str], code: i32) -> String {
    let mut command = Command::new(env.root.path().join("bin/kos"));
    command.uid(USER).gid(USER).current_dir(env.root.path());
    command.args(args).arg("--state").arg(env.state());
    if args[0] == "up" {
        command.arg("--mount").arg(env.mount());
    }
    expect(command, code)
}

/// Runs `act` in a thread that has the credentials of `USER`.
fn as_user<T: Send + 'static>(what: &str, act: impl FnOnce() -> io::Result<T> + Send + 'static) -> T {
    with_timeout(what, move || {
        let (uid, gid) = (Uid::from_raw(USER), Gid::from_raw(USER));
        set_thread_groups(&[])?;
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)?;
        act()
    })
}

fn is_denied<T>(result: &io::Result<T>) -> bool {
    result.as_ref().is_err_and(|e| e.kind() == ErrorKind::PermissionDenied)
}

#[test]
fn a_user_has_a_node_of_their_own() {
    if !is_in_namespace("users::a_user_has_a_node_of_their_own") {
        return;
    }
    let env = user_env();
    let mut plain = Command::new(env.root.path().join("bin/kos"));
    plain.uid(USER).gid(USER).current_dir("/").args(["up", "--mount", "/kos-test"]);
    let output = expect(plain, 1);
    assert!(output.contains("sudo") && output.contains("--state DIR --mount DIR"), "{output}");

    let program = Path::new("/usr/bin/fusermount3");
    mount_bind("/dev/null", program).expect("hide it");
    let output = kos(&env, &["up"], 1);
    unmount(program, UnmountFlags::empty()).expect("show it");
    assert!(output.contains("apt install fuse3") && !env.state().exists(), "{output}");

    kos(&env, &["up", "--tier-ram", "64M"], 0);
    let output = kos(&env, &["up"], 0);
    assert!(output.contains("already up"), "{output}");
    kos(&env, &["status"], 0);
    let source = format!("{}/kos.sock", env.state().display());
    assert_eq!(TestEnv::mounts(&env.mount()), [("fuse.kosfs".to_owned(), source)]);

    let (path, data) = (env.mem("file"), Rng::new(21).bytes(LEN));
    as_user("write, read and map", move || {
        fs::write(&path, &data)?;
        assert!(fs::read(&path)? == data);
        let file = File::options().read(true).write(true).open(&path)?;
        assert_eq!((file.metadata()?.uid(), file.metadata()?.gid()), (USER, USER));
        #[expect(unsafe_code, reason = "a mapping")]
        // SAFETY: no other thread or process modifies the file while it is mapped.
        let (mut stores, loads) = unsafe { (MmapMut::map_mut(&file)?, Mmap::map(&file)?) };
        assert!(loads[..] == data[..]);
        stores[..4].copy_from_slice(b"mine");
        stores.flush()?;
        assert_eq!(&loads[..4], b"mine");
        let dir = path.parent().expect("directory");
        assert_eq!(fs::read_dir(dir)?.count(), 1);
        // As on any filesystem, only root may change a file's owner.
        assert!(is_denied(&chown(&path, Some(0), None)));
        fs::set_permissions(dir, Permissions::from_mode(0o700))
    });
    let dir = env.mount();
    assert!(is_denied(&with_timeout("others", move || Ok(fs::read_dir(dir)))), "not even root may look");

    let policy = env.mount().join("sched/policy");
    let own = as_user("a policy", move || {
        fs::write(&policy, "policy = \"fair\"\n")?;
        fs::read_to_string(policy)
    });
    assert!(own.starts_with("policy = \"fair\"\n"), "{own}");
    let jobs = env.mount().join("jobs");
    let output = as_user("a job", move || {
        // A job that is restricted with `--writes` must also work on an unprivileged node.
        let data_file = jobs.with_file_name("mem/region");
        fs::write(&data_file, "")?;
        fs::write(
            jobs.join("who"),
            format!("#!/bin/sh\n#KOS --writes={0}\nchmod 600 {0} && id -u\n", data_file.display()),
        )?;
        fs::read(jobs.join("by-name/who/wait"))?;
        fs::write(jobs.join("long"), "#!/bin/sh\nsleep 1000\n")?;
        fs::write(jobs.join("by-name/long/ctl"), "kill")?;
        assert_eq!(fs::read_to_string(jobs.join("by-name/long/wait"))?, "143\n");
        fs::read_to_string(jobs.join("by-name/who/stdout"))
    });
    assert_eq!(output, format!("{USER}\n"));
    kos(&env, &["sync"], 0);
    kos(&env, &["down"], 0);
    env.assert_stopped();
    assert!(!env.mount().exists(), "made by up");
    let log = fs::read_to_string(env.state().join("log/fabricd.log")).expect("log");
    let uid = |path: PathBuf| fs::metadata(path).expect("stat").uid();
    assert_eq!(uid(env.state()), USER);
    assert!(log.contains("no memory tier"), "{log}");
    assert!(log.lines().count() < 12, "a line for what only root can do, and no more: {log}");
}

#[test]
fn a_users_node_comes_back_after_a_kill_and_ends_although_it_is_used() {
    if !is_in_namespace("users::a_users_node_comes_back_after_a_kill_and_ends_although_it_is_used") {
        return;
    }
    let env = user_env();
    kos(&env, &["up"], 0);
    let path = env.mem("file");
    as_user("write", move || {
        let mut file = File::create(path)?;
        file.write_all(b"synced")?;
        file.sync_all()
    });
    env.kill();
    let output = kos(&env, &["up"], 0);
    assert!(output.contains("unmounted the dead kosfs mount"), "{output}");

    let (path, open) = (env.mem("file"), env.mem("open"));
    let (read, held) = as_user("read and hold", move || {
        let mut held = File::create(open)?;
        held.write_all(b"held")?;
        Ok((fs::read(path)?, held))
    });
    assert_eq!(read, b"synced");
    kos(&env, &["down"], 0);
    env.assert_stopped();
    assert!(with_timeout("stat", move || Ok(held.metadata())).is_err(), "cut off");

    let settings = env.root.path().join("fuse.conf");
    fs::write(&settings, "user_allow_other # for the lab\n").expect("write");
    mount_bind(&settings, "/etc/fuse.conf").expect("bind");
    kos(&env, &["up"], 0);
    assert_eq!(env.read("open"), b"held", "others are let in where the administrator lets them");
    let open = env.mem("open");
    assert_eq!(as_user("read", move || fs::read(open)), b"held");
    kos(&env, &["down", "--wipe"], 0);
    assert!(!is_mounted(&env.mount()) && entries(&env.state()).is_empty());
}
