//! A test program that attempts operations that the sandbox must deny. For each operation, it prints the name
//! and the resulting errno, or 0 on success.
#![expect(unsafe_code, reason = "makes raw system calls to test the sandbox")]
#![expect(clippy::undocumented_unsafe_blocks, reason = "every system call here takes only integer arguments")]

use std::io;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

fn error(result: io::Result<impl Sized>) -> i32 {
    result.err().map_or(0, |e| e.raw_os_error().unwrap_or(-1))
}

fn errno_of(result: libc::c_long) -> i32 {
    if result < 0 { error(Err::<(), _>(io::Error::last_os_error())) } else { 0 }
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    for arg in args {
        let (name, value) = arg.split_once('=').unwrap_or((&arg, "0"));
        let number = || value.parse::<i32>().expect("a number");
        let call = |number, a: libc::c_long, b: libc::c_long| {
            errno_of(unsafe { libc::syscall(number, a, b, 0, 0, 0) })
        };
        let result = match name {
            "trace" => call(libc::SYS_ptrace, libc::PTRACE_ATTACH.into(), number().into()),
            "signal" => call(libc::SYS_kill, number().into(), libc::SIGKILL.into()),
            "user-namespace" => call(libc::SYS_unshare, libc::CLONE_NEWUSER.into(), 0),
            "clone-user-namespace" => call(libc::SYS_clone, (libc::CLONE_NEWUSER | libc::SIGCHLD).into(), 0),
            "keys" => call(libc::SYS_keyctl, 0, -3),
            "bpf" => call(libc::SYS_bpf, 0, 0),
            "perf" => call(libc::SYS_perf_event_open, 0, 0),
            "mount" => call(libc::SYS_umount2, 0, 0),
            "handle" => call(libc::SYS_open_by_handle_at, 0, 0),
            "connect" => error(TcpStream::connect(("127.0.0.1", u16::try_from(number()).expect("a port")))),
            "socket" => error(UnixStream::connect(value)),
            _ => panic!("{name}"),
        };
        println!("{name}: {result}");
    }
}
