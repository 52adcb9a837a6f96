//! Tests of `kos up` under a service manager: readiness notification through sd_notify(3), and a stable main
//! PID.

use std::fs;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use kos_tests::{binary, wait_for};
use rustix::process::{Pid, Signal};

use crate::test_env::*;

const SOCKET: &str = "NOTIFY_SOCKET";

/// Builds a `kos up` command that sends its notifications to `socket`.
fn up(env: &TestEnv, socket: &str) -> Command {
    let mut command = env.command();
    command.arg("up").arg("--state").arg(env.state()).arg("--mount").arg(env.mount());
    command.args(["--tier-ram", "64M"]).env(SOCKET, socket);
    command
}

/// Reads the readiness notification of a finished `kos up`, and returns the `MAINPID` that it reports.
fn main_process(manager: &UnixDatagram) -> Pid {
    let mut bytes = [0; 4096];
    let output = loop {
        let len = manager.recv(&mut bytes).expect("a message, now that it has ended");
        let output = str::from_utf8(&bytes[..len]).expect("text");
        // Skip messages that ask systemd for more startup time. On a busy machine, `kos up` may send these
        // before it reports readiness.
        if !output.starts_with("EXTEND_TIMEOUT_USEC=") {
            break output.to_owned();
        }
    };
    assert!(output.lines().any(|line| line == "READY=1"), "{output}");
    let pid = output.lines().find_map(|line| line.strip_prefix("MAINPID=")).expect("MAINPID");
    Pid::from_raw(pid.parse().expect("a number")).expect("a process")
}

fn manager(address: &SocketAddr) -> UnixDatagram {
    let manager = UnixDatagram::bind_addr(address).expect("bind");
    manager.set_nonblocking(true).expect("socket");
    manager
}

#[test]
fn up_notifies_readiness_with_supervisor_as_main_pid() {
    let env = TestEnv::new();
    let path = env.root.path().join("notify");
    let listening = manager(&SocketAddr::from_pathname(&path).expect("address"));
    let path = path.to_string_lossy();
    expect(up(&env, &path), 0);
    env.assert_mounted();
    let main = main_process(&listening);
    assert_eq!(env.supervisors(), [main]);
    let daemon = env.pid().expect("running");
    for pid in [main, daemon] {
        let environment = fs::read(format!("/proc/{}/environ", pid.as_raw_nonzero())).expect("environment");
        assert!(!String::from_utf8_lossy(&environment).contains(SOCKET), "it would tell the manager, too");
    }
    // The main PID must stay the same across a crash and an upgrade. It belongs to the supervisor process,
    // which keeps running while it replaces the daemon.
    env.write_synced("file", b"words");
    env.signal(Signal::KILL);
    wait_for("the next daemon", || env.pid().is_some_and(|pid| pid != daemon));
    assert_eq!(env.read("file"), b"words");
    env.kos(&["upgrade"], 0);
    assert_eq!(env.supervisors(), [main]);
    // `kos up` also reports readiness if the node is already running.
    expect(up(&env, &path), 0);
    assert_eq!(main_process(&listening), main);
    env.write("file", b"not synced");
    env.kos(&["down"], 0);
    env.assert_stopped();
    env.kos(&["up"], 0);
    assert_eq!(env.read("file"), b"not synced");
    assert!(listening.recv(&mut [0; 16]).is_err(), "nobody asked for news");
    env.kos(&["down"], 0);
}

#[test]
fn abstract_socket_works_and_unsupervised_daemon_is_main_pid() {
    let env = TestEnv::new();
    let name = format!("kos-test-{}", std::process::id());
    let listening = manager(&SocketAddr::from_abstract_name(&name).expect("address"));
    let mut alone = up(&env, &format!("@{name}"));
    alone.args(["--session", "fuser"]);
    expect(alone, 0);
    assert_eq!(Some(main_process(&listening)), env.pid());
    env.kos(&["down"], 0);
}

#[test]
fn unreachable_service_manager_does_not_block_startup() {
    let env = TestEnv::new();
    let output = expect(up(&env, "/nowhere/notify"), 0);
    assert!(output.contains("cannot notify the service manager"), "{output}");
    env.assert_mounted();
    env.kos(&["down"], 0);
    let failing = env.root.path().join("notify");
    let listening = manager(&SocketAddr::from_pathname(&failing).expect("address"));
    fs::create_dir(env.mount()).and_then(|()| fs::write(env.mount().join("in the way"), "")).expect("a file");
    expect(up(&env, &failing.to_string_lossy()), 1);
    assert!(listening.recv(&mut [0; 16]).is_err(), "no start, no news");
}

#[test]
fn service_stop_extends_timeout_and_protects_mount_point() {
    let env = TestEnv::new();
    let path = env.root.path().join("notify");
    let listening = manager(&SocketAddr::from_pathname(&path).expect("address"));
    expect(up(&env, &path.to_string_lossy()), 0);
    main_process(&listening);
    env.write("file", b"not synced");
    env.signal(Signal::STOP);
    let mut down = env.command();
    down.args(["down", "--state"]).arg(env.state()).env(SOCKET, &path);
    let down = thread::spawn(move || expect(down, 0));
    let mut bytes = [0; 4096];
    wait_for("more time", || {
        listening.recv(&mut bytes).is_ok_and(|len| bytes[..len].starts_with(b"EXTEND_TIMEOUT_USEC="))
    });
    env.signal(Signal::CONT);
    down.join().expect("down");
    env.assert_stopped();
    // When the service manager stops kosfs, the mount point must stay write-protected. The machine may be
    // shutting down, and after the next boot programs could write there before kosfs is mounted.
    assert!(fs::write(env.mount().join("file"), "").is_err());
    expect(up(&env, &path.to_string_lossy()), 0);
    assert_eq!(env.read("file"), b"not synced");
    env.kos(&["down"], 0);
    assert!(!env.mount().exists());
}

#[test]
fn unmounted_disk_gets_no_new_data_dir() {
    let env = TestEnv::with_data_dirs(&["disk/one", "two"]);
    let disk = env.root.path().join("disk");
    fs::create_dir(&disk).expect("mkdir");
    let fstab = env.root.path().join("fstab");
    fs::write(&fstab, format!("none {} tmpfs nofail 0 0\n", disk.display())).expect("fstab");
    let script = "mount -t tmpfs none /etc; cp fstab /etc; exec \"$@\"";
    let kos = |words: &[&str], states: &[PathBuf], code| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "private", "sh", "-ec", script, "sh"]).arg(binary("kos"));
        command.args(words).arg("--mount").arg(env.mount()).current_dir(env.root.path());
        states.iter().for_each(|state| _ = command.arg("--state").arg(state));
        expect(command, code)
    };
    let output = kos(&["up"], &env.data_dirs, 1);
    assert!(output.contains(&format!("run `mount {}`", disk.display())), "{output}");
    assert!(entries(&disk).is_empty() && !env.data_dirs[1].exists() && !env.mount().exists());
}

/// A mount from fstab may be attempted before the node's first start. It must fail without touching the data
/// directory.
#[test]
fn mount_without_node_leaves_data_dir_untouched() {
    let env = TestEnv::new();
    fs::create_dir(env.state()).and_then(|()| fs::create_dir(env.mount())).expect("mkdir");
    for state in [env.state(), env.root.path().join("missing")] {
        let mut mount = Command::new(binary("mount-kosfs"));
        mount.arg(state.join("kos.sock")).arg(env.mount());
        mount.args(["-o", "rw,_netdev,nofail,x-systemd.requires=kosfs.service"]);
        let output = expect(mount, 32);
        assert!(output.contains("no daemon answers"), "{output}");
    }
    assert!(entries(&env.state()).is_empty() && !env.root.path().join("missing").exists());
    env.kos(&["up"], 0);
    env.kos(&["down"], 0);
}
