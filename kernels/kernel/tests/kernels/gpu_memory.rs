//! Tests GPU memory that can be shared between processes. The simulated GPU implements such memory as a file,
//! so a test can inspect its contents. The tests play the role of the GPU memory service, `fabricd
//! gpu-memory`.

use std::fs::{self, File};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, accept, bind, listen, socket_with, socketpair,
};

use super::compiled::SAXPY;
use super::gpu_stand_in::stand_in;
use super::{FakeMount, stderr_of};

#[path = "../../src/gpu/packet.rs"]
mod packet;

const UNIT: usize = 2 << 20;
const DEADLINE: Duration = Duration::from_secs(60);

/// A fixture that sends requests to `kos-kernel --gpu-helper`.
struct MoverFixture {
    mount: FakeMount,
    libraries: PathBuf,
}

impl MoverFixture {
    fn new() -> Self {
        let mount = FakeMount::new();
        let libraries = stand_in(&mount, &["libcuda.so", "libcuda.so.1", "libnvrtc.so"]);
        Self { mount, libraries }
    }

    fn file(&self, name: &str, bytes: &[u8]) -> File {
        fs::write(self.mount.path(name), bytes).expect("a file");
        File::options().read(true).write(true).open(self.mount.path(name)).expect("it opens")
    }

    fn request(&self, settings: &str, text: &str, fds: &[BorrowedFd<'_>]) -> (String, Option<File>) {
        let (requests, theirs) = socket_pair();
        let mut command = self.mount.command(&["--gpu-helper"]);
        command.env("LD_LIBRARY_PATH", &self.libraries).env("STAND_IN", settings);
        let child = command.stdin(theirs).stderr(Stdio::piped()).spawn().expect("the program");
        drop(command);
        let (responses, theirs) = socket_pair();
        packet::send(requests.as_fd(), text, &[fds, &[theirs.as_fd()]].concat()).expect("send the request");
        drop((requests, theirs));
        let (response, fds) = packet::receive(responses.as_fd()).expect("an answer");
        let output = child.wait_with_output().expect("process exit");
        assert!(output.status.success() && output.stderr.is_empty(), "{text}: {}", stderr_of(&output));
        (response, fds.into_iter().next().map(File::from))
    }

    fn memory(&self, text: &str, fds: &[BorrowedFd<'_>]) -> File {
        let (response, memory) = self.request("", text, fds);
        let memory = memory.unwrap_or_else(|| panic!("{text}: {response}"));
        assert_eq!(response, format!("memory {}", memory.metadata().expect("its size").len()));
        memory
    }
}

fn socket_pair() -> (OwnedFd, OwnedFd) {
    let pair =
        socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).expect("a pair");
    packet::set_timeout(pair.0.as_fd(), DEADLINE).expect("a deadline");
    pair
}

fn read(memory: &File) -> Vec<u8> {
    let mut bytes = vec![1; memory.metadata().expect("its size").len() as usize];
    memory.read_exact_at(&mut bytes, 0).expect("it reads");
    bytes
}

#[test]
fn files_go_to_memory_and_back() {
    let mover = MoverFixture::new();
    // The sizes cover several transfer chunks, an exact multiple of the allocation unit, and a few bytes.
    for size in [20_000_003, 2 * UNIT, 3] {
        let bytes: Vec<u8> = (0..size).map(|i| (i % 251) as u8 + 1).collect();
        let file = mover.file("from", &bytes);
        let memory = mover.memory(&format!("load {size}"), &[file.as_fd()]);
        let found = read(&memory);
        assert_eq!(found.len(), size.next_multiple_of(UNIT));
        assert!(found[..size] == bytes && found[size..].iter().all(|&byte| byte == 0), "{size}");
        // Dirty the padding after the file's data, as a program might. Saving must zero it again.
        if size < found.len() {
            memory.write_all_at(b"left", found.len() as u64 - 4).expect("memory");
        }
        let to = mover.file("to", &[]);
        let (response, none) = mover.request("", &format!("save {size}"), &[to.as_fd(), memory.as_fd()]);
        assert!(response == "done" && none.is_none(), "{response}");
        assert!(fs::read(mover.mount.path("to")).expect("a file") == bytes, "{size}");
        assert!(read(&memory) == found, "the padding is zeroed again");
    }
    let memory = mover.memory("make 3000000", &[]);
    assert!(read(&memory) == vec![0; 2 * UNIT]);
}

/// The service of release 0.4.0 waits for the helper to exit before it closes the socket.
#[test]
fn request_of_the_previous_service_is_answered_on_standard_input() {
    let mover = MoverFixture::new();
    let (ours, theirs) = socket_pair();
    packet::send(ours.as_fd(), "load 3 5", &[mover.file("from", b"abc").as_fd()]).expect("send the request");
    let mut command = mover.mount.command(&["--gpu-memory"]);
    assert!(
        command
            .env("LD_LIBRARY_PATH", &mover.libraries)
            .stdin(theirs)
            .status()
            .expect("the program")
            .success()
    );
    let (response, mut fds) = packet::receive(ours.as_fd()).expect("an answer");
    assert_eq!(response, format!("memory {UNIT}"));
    assert_eq!(read(&fds.remove(0).into())[..9], *b"\0\0\0\0\0abc\0");
}

#[test]
fn failed_request_gets_one_line_error() {
    let mover = MoverFixture::new();
    let (file, memory) = (mover.file("file", &[7; 10]), mover.memory("make 10", &[]));
    let append = File::options().append(true).open(mover.mount.path("file")).expect("it opens");
    let only_read = File::open(mover.mount.path("file")).expect("it opens");
    let lost = format!("lost={}", mover.mount.path("file").display());
    let (file, memory) = (file.as_fd(), memory.as_fd());
    for (settings, request, fds, why) in [
        ("", "load", &[file][..], "load SIZE with a file"),
        ("", "load -1", &[file], "load SIZE with a file"),
        ("", "load 0", &[file], "load SIZE with a file"),
        ("", "load 10", &[], "load SIZE with a file"),
        ("", "make 10", &[file], "make SIZE"),
        ("", "save 10", &[file], "save SIZE with a file and memory"),
        ("", "fetch 10", &[file], "save SIZE with a file and memory"),
        ("", "load 11", &[file], "a file ends before byte 11"),
        ("", "make 18446744073709551615", &[], "18446744073709551615 bytes is too large for any GPU"),
        ("", "save 10", &[file, file], "import memory from another process: "),
        ("", "save 10", &[append.as_fd(), memory], "open in append mode"),
        ("", "save 10", &[only_read.as_fd(), memory], "writing a file: "),
        ("free=2097152", "make 3000000", &[], "allocate 4 MiB on a stand-in for tests, which is no GPU: "),
        (&*lost, "load 10", &[file], "CUDA_ERROR_NO_DEVICE"),
    ] {
        let (response, none) = mover.request(settings, request, fds);
        assert!(response.starts_with("error ") && response.contains(why), "{request}: {response}");
        assert!(response.lines().count() == 1 && none.is_none(), "{request}: {response}");
    }
    let loads = [
        "cuInit",
        "cuDeviceGetCount",
        "cuDeviceGet",
        "cuDeviceGetName",
        "cuDevicePrimaryCtxRetain",
        "cuCtxSetCurrent",
        "cuStreamCreate",
        "cuMemGetAllocationGranularity",
        "cuMemCreate",
        "cuMemAddressReserve",
        "cuMemMap",
        "cuMemSetAccess",
        "cuMemsetD8Async",
        "cuStreamSynchronize",
        "cuMemcpyHtoDAsync_v2",
        "cuStreamSynchronize:2",
        "cuMemExportToShareableHandle",
    ];
    let saves = ["cuMemImportFromShareableHandle", "cuMemcpyDtoHAsync_v2", "cuStreamSynchronize:2"];
    let saves = saves.map(|call| (call, "save 10", 2));
    for (call, request, count) in loads.map(|call| (call, "load 10", 1)).into_iter().chain(saves) {
        let fds = &[file, memory][..count];
        let (response, none) = mover.request(&format!("fail={call}"), request, fds);
        assert!(
            response.starts_with("error ") && response.ends_with("(CUDA_ERROR_UNKNOWN)"),
            "{call}: {response}"
        );
        assert!(none.is_none(), "{call}");
    }
    // If standard input is not a socket, `kos-kernel` cannot send a response, so it must print its error to
    // stderr.
    let output = mover.mount.command(&["--gpu-helper"]).stdin(Stdio::null()).output().expect("the program");
    assert!(
        stderr_of(&output).contains("cannot communicate with the GPU memory service: "),
        "{}",
        stderr_of(&output)
    );
    assert_eq!(output.status.code(), Some(1));
}

/// Starts a thread that acts as the GPU memory service for one request. The thread returns the request's text
/// and the file that was attached to it.
fn fake_service(path: &Path, response: String, memory: Option<File>) -> thread::JoinHandle<(String, File)> {
    let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None);
    let socket: OwnedFd = socket.expect("a socket");
    bind(&socket, &SocketAddrUnix::new(path).expect("an address")).expect("bind");
    listen(&socket, 1).expect("listen");
    packet::set_timeout(socket.as_fd(), DEADLINE).expect("a deadline");
    thread::spawn(move || {
        let program = accept(&socket).expect("a program");
        packet::set_timeout(program.as_fd(), DEADLINE).expect("a deadline");
        let (request, mut fds) = packet::receive(program.as_fd()).expect("a request");
        if !response.is_empty() {
            let memory: Vec<_> = memory.iter().map(AsFd::as_fd).collect();
            packet::send(program.as_fd(), &response, &memory).expect("an answer");
            // Wait for the client to disconnect, because it uses the memory until then.
            packet::receive(program.as_fd()).expect_err("only one request");
        }
        (request, fds.remove(0).into())
    })
}

#[test]
fn resident_file_is_used_in_place() {
    /// The number of elements in the test file. It must be large, because small files bypass the GPU memory
    /// service.
    const N: usize = 9 << 20;
    let mover = MoverFixture::new();
    let mount = &mover.mount;
    mount.kernel("saxpy", &["f32 a", "in f32 x n", "inout f32 y", "i32 n"], SAXPY);
    let x = mount.write_values("x", &vec![1f32; N]);
    // Put a different value in GPU memory than in the file, so that the result shows which was used.
    let (bytes, whole) = (4 * N, (4 * N).next_multiple_of(UNIT));
    let memory = mover.memory(&format!("make {bytes}"), &[]);
    memory.write_all_at(&10f32.to_ne_bytes(), 0).expect("memory");
    let run = |settings: &str, path: &Path| {
        let y = mount.write_values("y", &[0f32]);
        let mut command: Command = mount.command(&["saxpy", "1,1,1", "1,1,1", "2", &x, &y, &N.to_string()]);
        command.env("KOS_DEVICE", "gpu").env("LD_LIBRARY_PATH", &mover.libraries).env("STAND_IN", settings);
        command.env("CUDA_VISIBLE_DEVICES", "GPU-01234567-89ab-cdef-0123-456789abcdef");
        let output = command.env("KOS_GPU_MEMORY", path).output().expect("the program");
        assert!(output.status.success(), "{}", stderr_of(&output));
        (mount.values::<f32>("y"), stderr_of(&output))
    };
    let copy = format!("memory {whole} {bytes} sealed");
    for (number, (settings, response, is_resident, why)) in [
        ("", &*copy, true, ""),
        // This succeeds with almost no free GPU memory, because the service already has the file on the GPU.
        ("free=4", &copy, true, ""),
        ("", "error it is not sealed", false, ""),
        ("", &format!("memory {whole} {} sealed", bytes + 4), false, ""),
        ("", "", false, "copying the files to the GPU"),
        ("fail=cuMemImportFromShareableHandle", &copy, false, "copying the files to the GPU"),
    ]
    .into_iter()
    .enumerate()
    {
        let path = mount.path(&format!("holder-{number}"));
        let service = fake_service(&path, response.to_owned(), Some(memory.try_clone().expect("memory")));
        let (y, stderr) = run(settings, &path);
        let (request, file) = service.join().expect("the holder");
        assert_eq!(request, "take GPU-01234567-89ab-cdef-0123-456789abcdef");
        assert_eq!(file.metadata().expect("x").len() as usize, bytes, "only x is requested");
        assert_eq!(y, [if is_resident { 20.0 } else { 2.0 }], "{response}: {stderr}");
        assert!(stderr.contains(why) && stderr.is_empty() == why.is_empty(), "{response}: {stderr}");
    }
    let (y, stderr) = run("", &mount.path("nobody"));
    assert!(y == [2.0] && stderr.contains("copying the files to the GPU"), "{stderr}");
}

/// Runs the driver probe from `make gpu-test` against the simulated GPU.
#[test]
fn driver_probe_passes_on_simulated_gpu() {
    let mover = MoverFixture::new();
    // Use a path relative to the working directory, because the test may run somewhere other than where it
    // was compiled.
    let probe = "../../tests/gpu/probe.py";
    let mut command = Command::new("python3");
    command.args([probe, "32"]).env("LD_LIBRARY_PATH", &mover.libraries);
    let output = command.output().expect("python3");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{}", stderr_of(&output));
    assert!(stdout.matches(": yes\n").count() >= 3 && stdout.contains("from pinned memory: "), "{stdout}");
}
