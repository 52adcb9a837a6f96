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

use crate::place::*;

const SOCKET: &str = "NOTIFY_SOCKET";

/// Builds a `kos up` command that sends its notifications to `socket`.
fn up(place: &Place, socket: &str) -> Command {
    let mut command = place.command();
    command.arg("up").arg("--state").arg(place.state()).arg("--mount").arg(place.mount());
    command.args(["--tier-ram", "64M"]).env(SOCKET, socket);
    command
}

/// Reads the readiness notification of a finished `kos up`, and returns the `MAINPID` that it reports.
fn main_process(manager: &UnixDatagram) -> Pid {
    let mut bytes = [0; 4096];
    let said = loop {
        let len = manager.recv(&mut bytes).expect("a message, now that it has ended");
        let said = str::from_utf8(&bytes[..len]).expect("text");
        // Skip timeout extensions, which `kos up` may send first on a busy machine.
        if !said.starts_with("EXTEND_TIMEOUT_USEC=") {
            break said.to_owned();
        }
    };
    assert!(said.lines().any(|line| line == "READY=1"), "{said}");
    let pid = said.lines().find_map(|line| line.strip_prefix("MAINPID=")).expect("MAINPID");
    Pid::from_raw(pid.parse().expect("a number")).expect("a process")
}

fn manager(address: &SocketAddr) -> UnixDatagram {
    let manager = UnixDatagram::bind_addr(address).expect("bind");
    manager.set_nonblocking(true).expect("socket");
    manager
}

#[test]
fn a_service_manager_hears_of_the_mount_and_of_the_supervisor() {
    let place = Place::new();
    let path = place.root.path().join("notify");
    let listening = manager(&SocketAddr::from_pathname(&path).expect("address"));
    let path = path.to_string_lossy();
    expect(up(&place, &path), 0);
    place.answers();
    let main = main_process(&listening);
    assert_eq!(place.supervisors(), [main]);
    let daemon = place.pid().expect("running");
    for pid in [main, daemon] {
        let environment = fs::read(format!("/proc/{}/environ", pid.as_raw_nonzero())).expect("environment");
        assert!(!String::from_utf8_lossy(&environment).contains(SOCKET), "it would tell the manager, too");
    }
    // The supervisor handles crashes and upgrades, so the main PID does not change.
    place.write_synced("file", b"words");
    place.signal(Signal::KILL);
    wait_for("the next daemon", || place.pid().is_some_and(|pid| pid != daemon));
    assert_eq!(place.read("file"), b"words");
    place.expect(&["upgrade"], 0);
    assert_eq!(place.supervisors(), [main]);
    // `kos up` also reports readiness if the node is already running.
    expect(up(&place, &path), 0);
    assert_eq!(main_process(&listening), main);
    place.write("file", b"not synced");
    place.expect(&["down"], 0);
    place.is_gone();
    place.expect(&["up"], 0);
    assert_eq!(place.read("file"), b"not synced");
    assert!(listening.recv(&mut [0; 16]).is_err(), "nobody asked for news");
    place.expect(&["down"], 0);
}

#[test]
fn a_name_in_no_directory_is_a_socket_too_and_a_daemon_alone_is_the_main_process() {
    let place = Place::new();
    let name = format!("kos-test-{}", std::process::id());
    let listening = manager(&SocketAddr::from_abstract_name(&name).expect("address"));
    let mut alone = up(&place, &format!("@{name}"));
    alone.args(["--session", "fuser"]);
    expect(alone, 0);
    assert_eq!(Some(main_process(&listening)), place.pid());
    place.expect(&["down"], 0);
}

#[test]
fn a_manager_that_does_not_listen_keeps_nothing_from_starting() {
    let place = Place::new();
    let said = expect(up(&place, "/nowhere/notify"), 0);
    assert!(said.contains("cannot notify the service manager"), "{said}");
    place.answers();
    place.expect(&["down"], 0);
    let failing = place.root.path().join("notify");
    let listening = manager(&SocketAddr::from_pathname(&failing).expect("address"));
    fs::create_dir(place.mount())
        .and_then(|()| fs::write(place.mount().join("in the way"), ""))
        .expect("a file");
    expect(up(&place, &failing.to_string_lossy()), 1);
    assert!(listening.recv(&mut [0; 16]).is_err(), "no start, no news");
}

#[test]
fn a_service_that_ends_is_waited_for_and_leaves_no_open_directory() {
    let place = Place::new();
    let path = place.root.path().join("notify");
    let listening = manager(&SocketAddr::from_pathname(&path).expect("address"));
    expect(up(&place, &path.to_string_lossy()), 0);
    main_process(&listening);
    place.write("file", b"not synced");
    place.signal(Signal::STOP);
    let mut down = place.command();
    down.args(["down", "--state"]).arg(place.state()).env(SOCKET, &path);
    let down = thread::spawn(move || expect(down, 0));
    let mut bytes = [0; 4096];
    wait_for("more time", || {
        listening.recv(&mut bytes).is_ok_and(|len| bytes[..len].starts_with(b"EXTEND_TIMEOUT_USEC="))
    });
    place.signal(Signal::CONT);
    down.join().expect("down");
    place.is_gone();
    // The mount point stays write-protected, because the machine may be shutting down and will boot without
    // the mount.
    assert!(fs::write(place.mount().join("file"), "").is_err());
    expect(up(&place, &path.to_string_lossy()), 0);
    assert_eq!(place.read("file"), b"not synced");
    place.expect(&["down"], 0);
    assert!(!place.mount().exists());
}

#[test]
fn a_disk_that_is_not_mounted_gets_no_new_state() {
    let place = Place::spread(&["disk/one", "two"]);
    let disk = place.root.path().join("disk");
    fs::create_dir(&disk).expect("mkdir");
    let fstab = place.root.path().join("fstab");
    fs::write(&fstab, format!("none {} tmpfs nofail 0 0\n", disk.display())).expect("fstab");
    let script = "mount -t tmpfs none /etc; cp fstab /etc; exec \"$@\"";
    let kos = |words: &[&str], states: &[PathBuf], code| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "private", "sh", "-ec", script, "sh"]).arg(binary("kos"));
        command.args(words).arg("--mount").arg(place.mount()).current_dir(place.root.path());
        states.iter().for_each(|state| _ = command.arg("--state").arg(state));
        expect(command, code)
    };
    let said = kos(&["up"], &place.states, 1);
    assert!(said.contains(&format!("run `mount {}`", disk.display())), "{said}");
    assert!(entries(&disk).is_empty() && !place.states[1].exists() && !place.mount().exists());
}

/// A mount from fstab may be attempted before the node's first start. It must fail without touching the data
/// directory.
#[test]
fn a_mount_without_a_node_leaves_the_state_to_be_made() {
    let place = Place::new();
    fs::create_dir(place.state()).and_then(|()| fs::create_dir(place.mount())).expect("mkdir");
    for state in [place.state(), place.root.path().join("missing")] {
        let mut mount = Command::new(binary("mount-kosfs"));
        mount.arg(state.join("kos.sock")).arg(place.mount());
        mount.args(["-o", "rw,_netdev,nofail,x-systemd.requires=kosfs.service"]);
        let said = expect(mount, 32);
        assert!(said.contains("no daemon answers"), "{said}");
    }
    assert!(entries(&place.state()).is_empty() && !place.root.path().join("missing").exists());
    place.expect(&["up"], 0);
    place.expect(&["down"], 0);
}
