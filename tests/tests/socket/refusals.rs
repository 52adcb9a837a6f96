//! Tests that `mount.kosfs` and the daemon's socket reject invalid input without affecting other clients.

use std::fs::{self, Permissions};
use std::io::{IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kos_tests::{Daemon, Rng, binary, copy_binary, wait_for};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use crate::second_mount::*;

/// Length of the greeting that each side sends at the start of a connection. The greeting consists of the
/// protocol name and a message format number.
const GREETING_BYTES: usize = 25;
/// The open-file limit for the daemon in this test. The daemon derives its maximum number of connections from
/// this limit.
const FILES: usize = 1064;
const CONNECTIONS_MAX: usize = 64 + (FILES - 1024) / 2;
const NOBODY: u32 = 65534;

#[test]
fn helper_errors_name_the_cause() {
    let mut daemon = Daemon::start();
    let mount_point = SecondMount::unmounted();
    let good = source(&daemon, "");
    for (from, options, code, name) in [
        (good.as_str(), "rw,subvol=x", 1, "subvol=x"),
        (&good, "remount,ro", 1, "remount"),
        (&good, "timeout=soon", 1, "timeout="),
        ("host:/mem", "rw,state=/nowhere", 32, "run `kos join`"),
        ("one,two:7000/", "rw", 1, "use HOST"),
        ("/dev/sda1", "rw", 1, "STATE/kos.sock"),
        ("/nowhere/kos.sock", "rw", 32, "kos up"),
    ] {
        let (status, output) = mount_point.run(from, options);
        assert_eq!((status, output.contains(name)), (Some(code), true), "{from} {options}: {output}");
    }
    let helper = || Command::new(binary("mount-kosfs"));
    let (code, output) = run(helper().arg(&good).arg("/no/such/directory"));
    assert_eq!((code, output.contains("/no/such/directory")), (Some(32), true), "{output}");
    // Copy `mount.kosfs` to a directory from which the user `nobody` can run it.
    let open = tempfile::tempdir().expect("temporary directory");
    fs::set_permissions(open.path(), Permissions::from_mode(0o755)).expect("chmod");
    let copy = open.path().join("mount.kosfs");
    copy_binary("mount-kosfs", &copy);
    let (code, output) =
        run(Command::new(copy).arg(&good).arg(mount_point.dir()).uid(NOBODY).current_dir("/"));
    assert_eq!((code, output.contains("sudo")), (Some(1), true), "{output}");
    let (code, output) = run(helper().arg(&good).arg(mount_point.dir()).arg("-f"));
    assert_eq!((code, output.as_str()), (Some(0), ""), "only checked");
    assert!(!kos_tests::is_mounted(mount_point.dir()));
    daemon.stop();
    assert!(!daemon.state().join("kos.sock").exists(), "taken away in order");
}

#[test]
fn the_socket_is_for_root() {
    let mut daemon = Daemon::start();
    let socket = daemon.state().join("kos.sock");
    let meta = fs::metadata(&socket).expect("socket");
    assert!(meta.file_type().is_socket());
    assert_eq!(meta.permissions().mode() & 0o777, 0o600);
    // Other users must be refused even if the socket's permissions allow them to connect.
    fs::set_permissions(&socket, Permissions::from_mode(0o666)).expect("chmod");
    for dir in socket.ancestors().skip(1).take(2) {
        fs::set_permissions(dir, Permissions::from_mode(0o755)).expect("chmod");
    }
    let output = std::thread::spawn(move || {
        become_nobody();
        say_hello(&UnixStream::connect(socket).expect("connects"))
    });
    let output = output.join().expect("thread");
    assert!(output.contains("is not root"), "{output:?}");
    daemon.stop();
}

/// Switches only the calling thread to the user `nobody`.
#[expect(unsafe_code, reason = "glibc changes the user of all threads, the system call that of one")]
fn become_nobody() {
    // SAFETY: setresuid takes only integer arguments and accesses no memory.
    let done = unsafe { libc::syscall(libc::SYS_setresuid, NOBODY, NOBODY, NOBODY) };
    assert_eq!(done, 0, "setresuid");
}

/// Sends the first bytes of the protocol handshake. Returns everything that the daemon sends until it closes
/// the connection or the read times out.
fn say_hello(mut stream: &UnixStream) -> String {
    stream.set_read_timeout(Some(Duration::from_secs(5))).expect("timeout");
    // Ignore errors, because a daemon that refuses the connection may already have closed it.
    let _refused = stream.write_all(b"kosfs/");
    let mut output = vec![0; 512];
    let mut have = 0;
    while let Ok(count @ 1..) = stream.read(&mut output[have..]) {
        have += count;
    }
    String::from_utf8_lossy(&output[..have]).into_owned()
}

/// Returns the daemon's greeting, the first bytes that it sends on a connection. The test obtains them by
/// sending an HTTP request, because the daemon answers an unknown protocol with its greeting.
fn greeting_of(daemon: &Daemon) -> [u8; GREETING_BYTES] {
    let mut other = UnixStream::connect(daemon.state().join("kos.sock")).expect("connect");
    other.write_all(b"GET / HTTP/1.1\r\n\r\n").expect("write");
    let mut output = [0; GREETING_BYTES];
    other.read_exact(&mut output).expect("it says what it speaks");
    assert!(output.starts_with(b"kosfs/2\n") && output.ends_with(b"\n"), "{output:?}");
    output
}

#[test]
fn another_build_is_refused_by_both_ends() {
    let mut daemon = Daemon::start();
    let own = greeting_of(&daemon);
    // The daemon must have logged the HTTP request that `greeting_of` sent. That has to be the test's first
    // connection, because the daemon logs a protocol mismatch only once per client process.
    wait_for("the daemon's line", || daemon.log().contains("uses protocol \"GET / HT\""));
    let mut other = own;
    other[GREETING_BYTES - 2] ^= 1;
    for _ in 0..3 {
        let mut stream = UnixStream::connect(daemon.state().join("kos.sock")).expect("connect");
        stream.write_all(&other).expect("write");
        let mut output = Vec::new();
        stream.read_to_end(&mut output).expect("it says what it speaks, and closes");
        assert_eq!(output, own);
    }
    assert!(
        daemon.log().matches("another build").count() <= 1,
        "each process is named once: {}",
        daemon.log()
    );

    // Now simulate a daemon from a different build of kosfs. `mount.kosfs` must refuse to use it.
    let mount_point = SecondMount::unmounted();
    let elsewhere = tempfile::tempdir().expect("temporary directory");
    let socket = elsewhere.path().join("kos.sock");
    let listener = UnixListener::bind(&socket).expect("bind");
    for (greeting, word) in [(&other[..], "another build"), (b"kosfs/1\n", "kosfs/1")] {
        let ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !ended.load(Ordering::SeqCst) {
                    let (mut stream, _) = listener.accept().expect("accept");
                    // Keep the connection open until `mount.kosfs` closes it. Ignore errors, because a client
                    // that only checks whether the socket is listening disconnects immediately.
                    let _gone = stream.write_all(greeting);
                    let _closed = stream.read_to_end(&mut Vec::new());
                }
            });
            let (code, output) = mount_point.run(&socket.display().to_string(), "rw");
            ended.store(true, Ordering::SeqCst);
            // Connect once to wake the thread that is blocked in `accept`.
            drop(UnixStream::connect(&socket).expect("connect"));
            assert_eq!((code, output.contains(word)), (Some(32), true), "{output}");
        });
    }
    assert!(!kos_tests::is_mounted(mount_point.dir()));
    daemon.stop();
}

#[test]
fn garbage_input_does_not_affect_other_clients() {
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let seed = std::env::var("KOS_SEED").map_or(7, |seed| seed.parse().expect("KOS_SEED"));
    println!("KOS_SEED={seed}");
    let mut rng = Rng::new(seed);
    let greeting = greeting_of(&daemon);
    for round in 0..200_u64 {
        let mut stream = UnixStream::connect(daemon.state().join("kos.sock")).expect("connect");
        if rng.below(4) > 0 {
            stream.write_all(&greeting).expect("write");
        }
        let len = rng.below(64) as usize;
        let mut frame = rng.bytes(len);
        if rng.below(2) == 0 {
            // Prefix the garbage with a valid frame header.
            let header = [(len as u32).to_le_bytes(), 0_u32.to_le_bytes()].concat();
            frame.splice(0..0, header);
        }
        // Ignore errors, because the daemon may close the connection at the first invalid byte.
        let _refused = stream.write_all(&frame);
        drop(stream);
        if round % 50 == 0 {
            fs::write(second.mem().join("file"), round.to_string()).expect("write");
            assert_eq!(fs::read(daemon.mem().join("file")).expect("read"), round.to_string().into_bytes());
        }
    }
    assert_eq!(greeting_of(&daemon), greeting);
    daemon.stop();
}

/// Counts how many descriptors the daemon has open for the `kosfs-garbage` file. The test sends descriptors
/// for that file over the socket. Counting all of the daemon's descriptors would be unreliable, because the
/// daemon closes connections with a delay.
fn open_files(daemon: &Daemon) -> usize {
    let entries = fs::read_dir(format!("/proc/{}/fd", daemon.pid())).expect("descriptors");
    let targets = entries.filter_map(|entry| fs::read_link(entry.expect("a descriptor").path()).ok());
    targets.filter(|target| target.to_string_lossy().contains("kosfs-garbage")).count()
}

/// A client can attach file descriptors to anything that it sends over the socket. The daemon must discard
/// descriptors that it did not ask for, whether the accompanying bytes are valid or not.
#[test]
fn unsolicited_descriptors_are_discarded() {
    let mut daemon = Daemon::start();
    let greeting = greeting_of(&daemon);
    let file = tempfile::Builder::new().prefix("kosfs-garbage").tempfile().expect("a file");
    let files = [file.as_fd(); 50];
    let mut rng = Rng::new(8);
    let mut streams = Vec::new();
    for round in 0..40_usize {
        let stream = UnixStream::connect(daemon.state().join("kos.sock")).expect("connect");
        // Attach descriptors to the greeting, to the header of an incomplete frame, and to random bytes.
        let frame = [1000_u32.to_le_bytes(), 0_u32.to_le_bytes()].concat();
        for bytes in [&greeting[..], &frame, &rng.bytes(64)].into_iter().take(1 + round % 3) {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(50))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            assert!(control.push(SendAncillaryMessage::ScmRights(&files)));
            sendmsg(&stream, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL).expect("sends");
        }
        streams.push(stream);
        assert_eq!(open_files(&daemon), 0, "round {round}");
    }
    // A reply on every connection shows that the daemon has read from all of them.
    wait_for("the greeting", || streams.iter().all(|mut stream| stream.read(&mut [0]).is_ok()));
    assert_eq!(open_files(&daemon), 0);
    drop(streams);
    let second = SecondMount::mount(&daemon);
    assert!(second.mem().exists());
    daemon.stop();
}

#[test]
fn connection_limit_is_enforced_and_slots_are_reused() {
    let mut daemon = Daemon::unstarted(0);
    let limited = daemon.state().with_file_name("limited");
    let fabricd = daemon.program.display();
    let text = format!("#!/bin/bash\nulimit -n {FILES}\nexec -a fabricd {fabricd} \"$@\"\n");
    fs::write(&limited, text).expect("write");
    fs::set_permissions(&limited, Permissions::from_mode(0o755)).expect("chmod");
    daemon.program = limited;
    daemon.spawn();
    let socket = daemon.state().join("kos.sock");
    let idle: Vec<_> = (0..CONNECTIONS_MAX).map(|_| UnixStream::connect(&socket).expect("connect")).collect();
    wait_for("the bound", || {
        let extra = UnixStream::connect(&socket).expect("connect");
        say_hello(&extra).contains("in use")
    });
    let (code, output) =
        SecondMount::unmounted().run(&source(&daemon, ""), &with_credentials(&daemon, "rw,timeout=2"));
    assert_eq!((code, output.contains("in use")), (Some(32), true), "{output}");
    drop(idle);
    let second = SecondMount::mount(&daemon);
    assert!(second.mem().exists());
    daemon.stop();
}
