//! Tests of the GPU memory service, which caches files in GPU memory, from a client's point of view.
//!
//! No GPU is needed. The device node is fake, and `mover.py` replaces the helper process that calls CUDA.
//! That script uses in-memory files as GPU memory.

use std::fs::{self, File, Permissions};
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use kos_tests::{Rng, binary, repository, wait_for};
use rustix::fs::{Mode, OFlags};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType, connect, recvmsg, sendmsg,
    socket_with,
};
use rustix::process::{Pid, Signal};
use rustix::thread::{Uid, UnshareFlags, set_thread_res_uid, unshare_unsafe};

use crate::test_env::*;

/// Allocation granularity of GPU memory, in bytes.
const UNIT: usize = 2 << 20;
const USER: u32 = 4321;
/// The index by which requests identify the fake GPU.
const GPU: &str = "0";

/// A script that creates a fake GPU device, and replaces the CUDA helper `kos-kernel` with `mover.py`. It
/// runs in a private mount namespace, so other tests do not see these changes.
const FAKE_GPU_SETUP: &str = r#"
    set -eu
    mount --make-rprivate /
    # Copies of the mounts of tests beside this one would keep those alive.
    awk '/kosfs/ { print $5 }' /proc/self/mountinfo | sort -r | while read -r point; do
        umount -l "$point" || ! grep " $point " /proc/self/mountinfo
    done
    mkdir dev
    mount -t tmpfs none dev
    for name in null zero full random urandom tty fuse fd; do cp -a /dev/$name dev; done
    mknod -m 666 dev/nvidia0 c 1 3
    mount --move dev /dev
    mount --bind "$MOVER" "$KERNEL"
"#;

/// A node with a fake GPU. The test thread and the processes that it starts share the node's mount namespace.
struct GpuNode {
    place: TestEnv,
    /// The directory through which the test controls and observes `mover.py`, a fake of the helper process
    /// that manages GPU memory.
    mover: PathBuf,
}

impl GpuNode {
    /// Starts a node that may cache `units * UNIT` bytes in GPU memory.
    fn with_capacity(units: usize) -> Self {
        #[expect(unsafe_code, reason = "descriptors could be unshared, too")]
        // SAFETY: only the mount namespace is unshared, not the file descriptor table.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.expect("mounts of its own");
        let env = TestEnv::new();
        let mut command = Command::new("bash");
        command.args(["-c", FAKE_GPU_SETUP]).current_dir(env.root.path()).env("KERNEL", binary("kos-kernel"));
        assert_succeeds(command.env("MOVER", repository().join("tests/tests/cli/mover.py")));
        let mover = env.root.path().join("mover");
        fs::create_dir(&mover).expect("mkdir");
        let machine = Self { place: env, mover };
        machine.set_mover_behavior("");
        machine.up(&["--tier-gpu", &(units * UNIT).to_string()]);
        machine
    }

    fn up(&self, words: &[&str]) -> String {
        let mut command = self.place.command();
        command.arg("up").args(words).arg("--state").arg(self.place.state()).arg("--mount");
        command.arg(self.place.mount()).args(["--tier-ram", "64M"]).env("MOVER", &self.mover);
        expect(command, 0)
    }

    fn set_mover_behavior(&self, behavior: &str) {
        fs::write(self.mover.join("wish"), behavior).expect("wish");
    }

    /// Returns the requests that the fake GPU helper, `mover.py`, has received so far.
    fn mover_requests(&self) -> Vec<String> {
        let orders = fs::read_to_string(self.mover.join("orders")).unwrap_or_default();
        orders.lines().map(str::to_owned).collect()
    }

    fn socket(&self) -> PathBuf {
        let line = fs::read_to_string(self.place.mount().join("sys/gpu-memory")).expect("sys/gpu-memory");
        line.strip_suffix('\n').expect("a line").into()
    }

    fn client(&self) -> GpuTestClient {
        GpuTestClient::connect(&self.socket())
    }

    /// Creates a sealed (immutable) file of random data and returns its contents.
    fn write_sealed(&self, name: &str, len: usize) -> Vec<u8> {
        let data = Rng::new(name.len() as u64 + len as u64).bytes(len);
        self.place.write(name, &data);
        kos_tests::seal::seal(&self.place.mem(name));
        data
    }

    fn server_pid(&self) -> Pid {
        let is_it = |pid: &Pid| cmdline(*pid).iter().any(|word| word == b"--kept");
        self.place.processes().into_iter().find(is_it).expect("a holder")
    }

    fn open(&self, name: &str) -> File {
        File::open(self.place.mem(name)).expect("open")
    }
}

/// Returns true if the GPU memory service accepts connections at `path`.
fn server_is_listening(path: &Path) -> bool {
    let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None);
    connect(socket.expect("socket"), &SocketAddrUnix::new(path).expect("address")).is_ok()
}

fn assert_succeeds(command: &mut Command) {
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// A client connection to the GPU memory service.
struct GpuTestClient(OwnedFd);

impl GpuTestClient {
    fn connect(path: &Path) -> Self {
        let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None);
        let socket = socket.expect("socket");
        connect(&socket, &SocketAddrUnix::new(path).expect("address")).expect("connect");
        Self(socket)
    }

    /// Connects as the unprivileged user `USER`.
    fn connect_as_user(path: &Path) -> Self {
        let path = path.to_owned();
        let connect = move || {
            let user = Uid::from_raw(USER);
            set_thread_res_uid(user, user, user).expect("another user");
            Self::connect(&path)
        };
        thread::spawn(connect).join().expect("connects")
    }

    fn request(&self, request: &str, files: &[BorrowedFd<'_>]) -> (String, Option<File>) {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(files.is_empty() || control.push(SendAncillaryMessage::ScmRights(files)));
        sendmsg(&self.0, &[IoSlice::new(request.as_bytes())], &mut control, SendFlags::NOSIGNAL)
            .expect("send");
        self.receive()
    }

    fn receive(&self) -> (String, Option<File>) {
        let (mut text, mut space) = ([0; 4096], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))]);
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let received =
            recvmsg(&self.0, &mut [IoSliceMut::new(&mut text)], &mut control, RecvFlags::CMSG_CLOEXEC);
        let received = received.expect("an answer").bytes;
        let file = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next().map(File::from),
            _ => None,
        });
        (String::from_utf8(text[..received].to_vec()).expect("text"), file)
    }

    /// Asks the service for the GPU memory that holds the file's contents. Returns a descriptor for that
    /// memory.
    fn take(&self, file: &File) -> File {
        let (response, memory) = self.request(&format!("take {GPU}"), &[file.as_fd()]);
        memory.unwrap_or_else(|| panic!("{response}"))
    }

    /// Asks for the copy of `file` in GPU memory, expects a refusal, and returns the error message.
    fn refused(&self, file: &File) -> String {
        let (response, memory) = self.request(&format!("take {GPU}"), &[file.as_fd()]);
        assert!(memory.is_none(), "{response}");
        response.strip_prefix("error ").expect("an error").to_owned()
    }
}

/// Returns the inode number that identifies a fake GPU allocation.
fn allocation_id(memory: &File) -> u64 {
    memory.metadata().expect("metadata").ino()
}

fn bytes(memory: &File, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    memory.read_exact_at(&mut bytes, 0).expect("read");
    bytes
}

#[test]
fn a_sealed_file_is_loaded_once_and_outlives_programs_the_daemon_and_its_upgrade() {
    let machine = GpuNode::with_capacity(8);
    let data = machine.write_sealed("model", UNIT + 5);
    let file = machine.open("model");
    let (response, memory) = machine.client().request(&format!("take {GPU}"), &[file.as_fd()]);
    assert_eq!(response, format!("memory {} {} sealed", 2 * UNIT, UNIT + 5));
    let first = memory.expect("memory");
    assert!(bytes(&first, 2 * UNIT) == [data.clone(), vec![0; UNIT - 5]].concat(), "zeros are behind it");
    assert_eq!(allocation_id(&machine.client().take(&file)), allocation_id(&first));

    // The allocation survives a crash and an upgrade of the daemon.
    let pid = machine.place.pid();
    machine.place.signal(Signal::KILL);
    wait_for("the next daemon", || machine.place.pid().is_some_and(|now| Some(now) != pid));
    machine.place.kos(&["upgrade"], 0);
    assert_eq!(allocation_id(&machine.client().take(&machine.open("model"))), allocation_id(&first));
    assert_eq!(machine.mover_requests().len(), 1);

    // Kill the GPU memory service. Clients keep their memory, and the restarted service loads the file again.
    let holder = machine.server_pid();
    assert!(machine.place.send(holder, Signal::KILL));
    // A dying process loses its command line before its socket, so wait for its successor.
    let is_successor = |pid| pid != holder && cmdline(pid).iter().any(|word| word == b"--kept");
    let next =
        || machine.place.processes().into_iter().any(is_successor) && server_is_listening(&machine.socket());
    wait_for("the next one", next);
    assert_ne!(allocation_id(&machine.client().take(&file)), allocation_id(&first));
    assert!(bytes(&first, data.len()) == data);
    assert_eq!(machine.mover_requests().len(), 2);
    machine.place.kos(&["down"], 0);
    machine.place.assert_stopped();
}

#[test]
fn concurrent_requests_share_one_load() {
    let machine = GpuNode::with_capacity(8);
    machine.write_sealed("model", UNIT);
    machine.set_mover_behavior("slow");
    let (socket, file) = (machine.socket(), machine.open("model"));
    let numbers: Vec<_> = thread::scope(|scope| {
        let ask = || allocation_id(&GpuTestClient::connect(&socket).take(&file));
        let programs: Vec<_> = (0..100).map(|_| scope.spawn(ask)).collect();
        programs.into_iter().map(|program| program.join().expect("memory")).collect()
    });
    assert!(numbers.iter().all(|number| *number == numbers[0]));
    assert_eq!(machine.mover_requests(), [format!("{GPU} load {UNIT}")]);
}

#[test]
fn each_user_gets_a_separate_copy_and_only_of_sealed_files_here() {
    let machine = GpuNode::with_capacity(8);
    let data = machine.write_sealed("model", UNIT);
    let (file, user) = (machine.open("model"), GpuTestClient::connect_as_user(&machine.socket()));
    let owners = machine.client().take(&file);
    let colleagues = user.take(&file);
    assert!(bytes(&colleagues, UNIT) == data);
    colleagues.write_all_at(b"changed", 0).expect("write");
    assert!(bytes(&owners, UNIT) == data);
    let path_only = rustix::fs::open(machine.place.mem("model"), OFlags::PATH, Mode::empty()).expect("open");
    assert!(user.refused(&path_only.into()).contains("open for reading"));
    chown(machine.place.mem("model"), Some(USER), None).expect("chown");
    assert_eq!(allocation_id(&user.take(&file)), allocation_id(&machine.client().take(&file)), "root's copy");
    machine.place.write("changes", b"words");
    assert!(machine.client().refused(&machine.open("changes")).contains("kos seal"));
    let other = File::open("/proc/self/exe").expect("open");
    assert!(machine.client().refused(&other).contains("not on kosfs"));
    // Malformed requests get an error, and the connection stays usable.
    let program = machine.client();
    for (request, why) in [
        ("take 0", "lacks a file descriptor"),
        ("take GPU-7 x", "is not a valid request"),
        ("create 0 -1", "not a positive number of bytes"),
        ("", ""),
    ] {
        if !request.is_empty() {
            assert!(program.request(request, &[]).0.contains(why), "{request}");
        }
    }
    assert!(program.request(&"x".repeat(5000), &[]).0.contains("at most 4096 bytes"));
    assert!(user.request("drain 0", &[]).0.contains("only the node"));
    program.take(&file);
}

#[test]
fn unused_allocations_are_evicted() {
    let machine = GpuNode::with_capacity(2);
    for name in ["a", "bb", "ccc", "dddd"] {
        machine.write_sealed(name, UNIT);
    }
    let [a, b, c] = ["a", "bb", "ccc"].map(|name| machine.open(name));
    let (one, other) = (machine.client(), machine.client());
    let kept = allocation_id(&one.take(&a));
    other.take(&b);
    assert!(machine.client().refused(&c).contains("only 0 MiB of the GPU memory tier"));
    drop(other);
    wait_for("its end to be seen", || {
        machine.client().request(&format!("take {GPU}"), &[c.as_fd()]).1.is_some()
    });
    assert_eq!(allocation_id(&machine.client().take(&a)), kept);
    // Force the service to reload the file. The word `again` in a request tells the service that the GPU has
    // lost the previous allocation. The reload has room only after the service has seen the user of `c` disconnect.
    let mut reloaded = None;
    wait_for("room for the reload", || {
        let (response, memory) = machine.client().request(&format!("take {GPU} again"), &[a.as_fd()]);
        assert!(memory.is_some() || response.contains("only 0 MiB of the GPU memory tier"), "{response}");
        reloaded = memory;
        reloaded.is_some()
    });
    assert_ne!(allocation_id(&reloaded.expect("an allocation")), kept);
}

#[test]
fn mover_failure_is_reported_and_next_load_works() {
    let machine = GpuNode::with_capacity(2);
    machine.write_sealed("model", UNIT);
    let (file, program) = (machine.open("model"), machine.client());
    machine.set_mover_behavior("fail");
    assert_eq!(program.refused(&file), "the test wants it");
    machine.set_mover_behavior("die");
    assert!(program.refused(&file).contains("ended without an answer"));
    machine.set_mover_behavior("hang");
    // While the helper process `mover.py` hangs, disconnect the waiting client and then kill the helper.
    let hangs = machine.client();
    let mut control = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut control);
    let files = [file.as_fd()];
    assert!(control.push(SendAncillaryMessage::ScmRights(&files)));
    sendmsg(&hangs.0, &[IoSlice::new(b"take 0")], &mut control, SendFlags::NOSIGNAL).expect("send");
    wait_for("the mover", || machine.mover_requests().len() == 3);
    drop(hangs);
    machine.set_mover_behavior("");
    assert!(program.request("status", &[]).0.starts_with("status"), "others are answered");
    let mover = fs::read_to_string(machine.mover.join("pid")).expect("pid");
    kos_tests::send_signal(mover.parse().expect("a number"), Signal::KILL);
    // Retry until the file is loaded. The service may not have noticed yet that its helper process has died.
    // In that case, a new request joins the dead helper's load and fails with it.
    wait_for("the next one", || program.request(&format!("take {GPU}"), &[file.as_fd()]).1.is_some());
}

#[test]
fn a_buffer_is_shared_and_becomes_a_sealed_file() {
    let machine = GpuNode::with_capacity(4);
    let path = machine.place.mem("buffer");
    let new = File::create(&path).expect("create");
    let maker = machine.client();
    let (response, memory) = maker.request(&format!("create {GPU} {}", UNIT - 1), &[new.as_fd()]);
    assert_eq!(response, format!("memory {UNIT} {} open", UNIT - 1));
    drop(new);
    let memory = memory.expect("memory");
    memory.write_all_at(b"words", 7).expect("write");
    let (response, other) =
        machine.client().request(&format!("take {GPU}"), &[machine.open("buffer").as_fd()]);
    assert_eq!(response, format!("memory {UNIT} {} open", UNIT - 1));
    assert_eq!(bytes(&other.expect("memory"), 12)[7..], *b"words");
    assert_eq!(machine.place.read("buffer"), b"", "until it is given");

    let new = File::options().write(true).open(&path).expect("open");
    let request = format!("give {GPU} {}", UNIT - 1);
    let mut control = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut control);
    let files = [new.as_fd(), memory.as_fd()];
    assert!(control.push(SendAncillaryMessage::ScmRights(&files)));
    sendmsg(&maker.0, &[IoSlice::new(request.as_bytes())], &mut control, SendFlags::NOSIGNAL).expect("send");
    drop(new);
    assert_eq!(maker.receive().0, "done");
    let data = machine.place.read("buffer");
    assert!(data.len() == UNIT - 1 && data[7..12] == *b"words");
    assert!(File::options().write(true).open(&path).is_err(), "it is sealed");
    assert_eq!(allocation_id(&machine.client().take(&machine.open("buffer"))), allocation_id(&memory));
    assert_eq!(machine.mover_requests().len(), 2, "it is not loaded");
}

#[test]
fn files_of_a_directory_are_loaded_when_they_are_closed() {
    let machine = GpuNode::with_capacity(4);
    let dir = machine.place.mem("models");
    fs::create_dir(&dir).expect("mkdir");
    rustix::fs::setxattr(&dir, "user.kos.tier", b"gpu", rustix::fs::XattrFlags::empty()).expect("tier");
    machine.place.write("models/one", &[1; UNIT]);
    wait_for("the load", || machine.mover_requests() == [format!("{GPU} load {UNIT}")]);
    let memory = machine.client().take(&machine.open("models/one"));
    assert_eq!((bytes(&memory, 2), machine.mover_requests().len()), (vec![1; 2], 1));
}

/// A job that asks for the copy of a file in GPU memory, and prints the first two bytes of that copy.
const JOB: &str = r#"#!/usr/bin/env python3
#KOS --gpus=1
import os, socket
holder = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
holder.connect(os.environ["KOS_GPU_MEMORY"])
order = "take " + os.environ["KOS_GPU_UUIDS"]
socket.send_fds(holder, [order.encode()], [os.open("/kos/mem/model", os.O_RDONLY)])
text, files, _, _ = socket.recv_fds(holder, 4096, 1)
print(text.decode(), os.pread(files[0], 2, 0))
"#;

#[test]
fn sandboxed_gpu_job_can_use_gpu_tier() {
    let machine = GpuNode::with_capacity(4);
    machine.place.write("model", &[b'x'; UNIT]);
    kos_tests::seal::seal(&machine.place.mem("model"));
    fs::write(machine.place.root.path().join("job"), JOB).expect("write");
    let kos = |words: &[&str]| {
        let mut command = machine.place.command();
        command.arg(words[0]).arg("--mount").arg(machine.place.mount()).args(&words[1..]);
        expect(command, 0)
    };
    kos(&["submit", "--wait", "job"]);
    assert_eq!(kos(&["logs", "job"]), format!("memory {UNIT} {UNIT} sealed b'xx'\n"));
}

#[test]
fn gpu_tier_reports_usage_and_can_be_drained() {
    let machine = GpuNode::with_capacity(4);
    machine.write_sealed("model", UNIT);
    let (program, file) = (machine.client(), machine.open("model"));
    program.take(&file);
    let own =
        fs::read_dir(machine.place.mount().join("nodes")).expect("nodes").flatten().next().expect("one");
    let read = |name: &str| fs::read_to_string(own.path().join(name)).expect("read");
    wait_for("the GPU", || read("gpus").contains("model unknown"));
    let used = format!("tier_bytes_total {}\ntier_bytes_used {UNIT}\n", 4 * UNIT);
    let held = format!("tier_user 0 bytes {UNIT} files 1\n");
    assert!(read("gpus").contains(&(used + &held)), "{}", read("gpus"));
    let metrics = fs::read_to_string(machine.place.mount().join("sys/metrics")).expect("metrics");
    assert!(metrics.contains(&format!("kos_gpu_tier_bytes_used{{gpu=\"0\"}} {UNIT}\n")), "{metrics}");
    assert!(machine.place.kos(&["status"], 0).contains("gpu      0  2 of 8 MiB used by 1 files"));

    fs::write(own.path().join("ctl"), "drain-gpu 0").expect("ctl");
    assert!(program.refused(&file).contains("undrain-gpu"));
    assert!(
        machine
            .place
            .kos(&["status"], 0)
            .contains("0 of 8 MiB used by 0 files; drained, accepts no new files")
    );
    assert!(fs::write(own.path().join("ctl"), "drain-gpu 7").is_err());
    fs::write(own.path().join("ctl"), "undrain-gpu 0").expect("ctl");
    program.take(&file);
}

#[test]
fn machine_without_gpu_has_no_gpu_tier() {
    let env = TestEnv::new();
    let response = env.kos(&["up", "--tier-gpu", "1G"], 0);
    if !Path::new("/dev/nvidia0").exists() {
        assert!(response.contains("this machine has no GPU"), "{response}");
        assert_eq!(fs::read_to_string(env.mount().join("sys/gpu-memory")).expect("reads"), "");
    }
    env.kos(&["down"], 0);
}

/// Creates a buffer of one unit for a new file, and disconnects.
fn create_buffer(machine: &GpuNode, name: &str) -> String {
    let file = File::create(machine.place.mem(name)).expect("create");
    machine.client().request(&format!("create {GPU} {UNIT}"), &[file.as_fd()]).0
}

#[test]
fn unsealed_buffer_is_kept_until_its_file_is_deleted() {
    let machine = GpuNode::with_capacity(1);
    assert!(create_buffer(&machine, "first").starts_with("memory"));
    machine.client().take(&machine.open("first")).write_all_at(b"only here", 0).expect("write");
    wait_for("the disconnection", || resident_files(&machine) == [("first".to_owned(), 0)]);
    assert!(create_buffer(&machine, "second").contains("seal or delete the buffers"));
    fs::rename(machine.place.mem("first"), machine.place.mem("renamed")).expect("rename");
    assert!(create_buffer(&machine, "second").contains("seal or delete the buffers"));
    assert_eq!(bytes(&machine.client().take(&machine.open("renamed")), 9), b"only here");
    let user = GpuTestClient::connect_as_user(&machine.socket());
    assert!(user.refused(&machine.open("renamed")).contains("only the file's owner"));

    fs::remove_file(machine.place.mem("renamed")).expect("remove");
    wait_for("room", || create_buffer(&machine, "second").starts_with("memory"));
    fs::remove_file(machine.place.mem("second")).expect("remove");
    wait_for("the buffer to be freed", || resident_files(&machine).is_empty());
}

/// Returns the name of each file in GPU memory, with the number of its clients.
fn resident_files(machine: &GpuNode) -> Vec<(String, usize)> {
    let (response, report) = machine.client().request("status", &[]);
    let length = response.strip_prefix("status ").and_then(|length| length.parse().ok()).expect("a length");
    let text = String::from_utf8(bytes(&report.expect("a report"), length)).expect("text");
    let file = |line: &str| {
        let clients = line.strip_prefix("file ")?.split(' ').nth(2)?.parse().ok()?;
        Some((line.rsplit('/').next()?.to_owned(), clients))
    };
    text.lines().filter_map(file).collect()
}

#[test]
fn job_with_a_whole_gpu_keeps_only_its_inputs_and_stops_preloading() {
    let machine = GpuNode::with_capacity(8);
    for dir in ["inputs", "preloaded"] {
        fs::create_dir(machine.place.mem(dir)).expect("mkdir");
    }
    let preloaded = machine.place.mem("preloaded");
    rustix::fs::setxattr(&preloaded, "user.kos.tier", b"gpu", rustix::fs::XattrFlags::empty()).expect("tier");
    for name in ["inputs/model", "inputs-other"] {
        machine.write_sealed(name, UNIT);
        machine.client().take(&machine.open(name));
    }
    wait_for("the disconnections", || resident_files(&machine).iter().all(|(_, clients)| *clients == 0));
    let submit = |options: &[&str], script: &str| {
        let mut command = machine.place.command();
        command.arg("submit").arg("--mount").arg(machine.place.mount()).arg("--wait").args(options);
        command.args(["--", "sh", "-c", script]);
        expect(command, 0);
    };
    submit(&["--gpus=0.5"], "true");
    assert_eq!(resident_files(&machine).len(), 2, "a job with a share of the GPU evicts nothing");
    let options = ["--gpus=1", "--reads=/kos/mem/inputs", "--writes=/kos/mem/preloaded"];
    submit(&options, "echo 1 >/kos/mem/preloaded/during; sleep 2");
    machine.place.write("preloaded/after", b"2");
    // Files are preloaded in order, so the first file has been skipped when the second is there.
    wait_for("the preload", || resident_files(&machine).contains(&("after".to_owned(), 0)));
    let mut names: Vec<_> = resident_files(&machine).into_iter().map(|(name, _)| name).collect();
    names.sort();
    assert_eq!(names, ["after", "model"]);
}

/// Asks the service to store `contents` as `name`, through a temporary file of `USER`. Returns the first response.
fn start_checkpoint(
    machine: &GpuNode,
    client: &GpuTestClient,
    temporary: &str,
    name: &str,
    contents: &[u8],
) -> String {
    let memory = File::from(rustix::fs::memfd_create("gpu", rustix::fs::MemfdFlags::CLOEXEC).expect("memfd"));
    memory.write_all_at(contents, 0).expect("write");
    let file = File::create(machine.place.mem(temporary)).expect("create");
    chown(machine.place.mem(temporary), Some(USER), None).expect("chown");
    let request = format!("store {GPU} {} {temporary} {name}/", contents.len());
    client.request(&request, &[file.as_fd(), machine.open("").as_fd(), memory.as_fd()]).0
}

#[test]
fn checkpoint_is_renamed_with_the_permissions_of_its_client() {
    let machine = GpuNode::with_capacity(1);
    machine.place.write("roots", b"kept");
    fs::set_permissions(machine.place.mem(""), Permissions::from_mode(0o1777)).expect("chmod");
    let user = GpuTestClient::connect_as_user(&machine.socket());
    assert_eq!(start_checkpoint(&machine, &user, ".kos-save-1", "roots", b"new"), "accepted");
    assert!(user.receive().0.contains("not permitted"));
    assert_eq!(machine.place.read("roots"), b"kept");
    assert!(!machine.place.mem(".kos-save-1").exists());
    for (temporary, name) in [("plain", "own"), (".kos-save-2", "../own")] {
        assert!(
            start_checkpoint(&machine, &user, temporary, name, b"new")
                .contains("must be in the given directory")
        );
    }
    assert_eq!(start_checkpoint(&machine, &user, ".kos-save-3", "own", b"new"), "accepted");
    assert_eq!(user.receive().0, "done");
    assert_eq!(machine.place.read("own"), b"new");
}

#[test]
fn kos_down_waits_for_the_checkpoint_of_a_program_that_has_ended() {
    let machine = GpuNode::with_capacity(1);
    machine.set_mover_behavior("slow");
    assert_eq!(start_checkpoint(&machine, &machine.client(), ".kos-save-1", "last", b"weights"), "accepted");
    machine.place.kos(&["down"], 0);
    machine.up(&[]);
    assert_eq!(machine.place.read("last"), b"weights");
}

#[test]
fn one_helper_serves_consecutive_requests() {
    let machine = GpuNode::with_capacity(2);
    let helpers = ["a", "bb"].map(|name| {
        machine.write_sealed(name, UNIT);
        machine.client().take(&machine.open(name));
        fs::read_to_string(machine.mover.join("pid")).expect("pid")
    });
    assert_eq!(helpers[0], helpers[1]);
}
