//! A seccomp filter, in classic BPF, that denies dangerous system calls to jobs and allows all others.
#![expect(unsafe_code, reason = "no safe wrapper installs a filter")]

use std::io;
use std::mem::offset_of;

use libc::{c_long, seccomp_data, sock_filter, sock_fprog};

/// The `AUDIT_ARCH_*` value of the architecture to which the filter's system call numbers apply.
#[cfg(target_arch = "x86_64")]
const ARCH: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const ARCH: u32 = 0xc000_00b7;
/// The first system call number of the x32 ABI on `x86_64`. Such calls are denied, because their numbers
/// would bypass the filter.
const X32: u32 = 0x4000_0000;

/// System calls that affect the Linux kernel or other processes. They are denied to all jobs, including
/// root's.
const DENIED: &[c_long] = &[
    libc::SYS_add_key,
    libc::SYS_acct,
    libc::SYS_bpf,
    libc::SYS_delete_module,
    libc::SYS_finit_module,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fsopen,
    libc::SYS_fspick,
    libc::SYS_init_module,
    libc::SYS_kexec_file_load,
    libc::SYS_kexec_load,
    libc::SYS_keyctl,
    libc::SYS_mount,
    libc::SYS_mount_setattr,
    libc::SYS_move_mount,
    libc::SYS_open_by_handle_at,
    libc::SYS_open_tree,
    libc::SYS_perf_event_open,
    libc::SYS_pivot_root,
    libc::SYS_reboot,
    libc::SYS_request_key,
    libc::SYS_setns,
    libc::SYS_swapoff,
    libc::SYS_swapon,
    libc::SYS_umount2,
    libc::SYS_userfaultfd,
];

/// Additional restrictions for the light sandbox, which has no namespaces.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ExtraDenials {
    /// Deny `setsid`, with which a process could leave the job's session.
    pub(super) sessions: bool,
    /// Deny all sockets except Unix and netlink sockets.
    pub(super) network: bool,
}

/// Irreversibly installs the filter for this process and its future children.
pub(super) fn install(extra: ExtraDenials) -> io::Result<()> {
    let mut filter = program(extra);
    let len = libc::c_ushort::try_from(filter.len()).map_err(io::Error::other)?;
    let program = sock_fprog { len, filter: filter.as_mut_ptr() };
    // Without this flag, older Linux versions enable a speculation mitigation that slows the process down.
    let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: `program` and the instructions to which it points outlive the call, and Linux copies them.
    let done =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

const fn statement(code: u32, k: u32) -> sock_filter {
    jump(code, k, 0, 0)
}

#[expect(clippy::cast_possible_truncation, reason = "BPF opcodes fit in 16 bits")]
const fn jump(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter { code: code as u16, jt, jf, k }
}

const fn load(offset: usize) -> sock_filter {
    statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32)
}

const fn ret(action: u32) -> sock_filter {
    statement(libc::BPF_RET | libc::BPF_K, action)
}

const fn errno(errno: i32) -> sock_filter {
    ret(libc::SECCOMP_RET_ERRNO | errno.cast_unsigned())
}

/// Returns a jump that skips the next `count` instructions unless the accumulator equals `k`.
const fn only_if(k: u32, count: u8) -> sock_filter {
    jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, k, 0, count)
}

fn program(extra: ExtraDenials) -> Vec<sock_filter> {
    let allow = ret(libc::SECCOMP_RET_ALLOW);
    let is = |call: c_long, count| only_if(call as u32, count);
    // This loads the low 32 bits of the first argument, because both supported architectures are
    // little-endian.
    let argument = load(offset_of!(seccomp_data, args));
    let has =
        |flag: i32, jt, jf| jump(libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K, flag.cast_unsigned(), jt, jf);
    let mut program = vec![
        load(offset_of!(seccomp_data, arch)),
        jump(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, ARCH, 1, 0),
        ret(libc::SECCOMP_RET_KILL_PROCESS),
        load(offset_of!(seccomp_data, nr)),
        jump(libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K, X32, 0, 1),
        errno(libc::EPERM),
        // Fail `clone3` with ENOSYS, which makes programs fall back to `clone`. The filter can check the
        // flags of `clone`, but `clone3` passes its flags in memory, which a filter cannot read.
        is(libc::SYS_clone3, 1),
        errno(libc::ENOSYS),
    ];
    let mut denied = DENIED.to_vec();
    denied.extend(extra.sessions.then_some(libc::SYS_setsid));
    // If the network is denied, deny io_uring too, because it can create sockets without the `socket` system
    // call.
    denied.extend(extra.network.then_some(libc::SYS_io_uring_setup));
    program.extend(denied.into_iter().flat_map(|call| [is(call, 1), errno(libc::EPERM)]));
    // Deny new user namespaces, in which a process would gain capabilities that otherwise only root has.
    for call in [libc::SYS_clone, libc::SYS_unshare] {
        program.extend([is(call, 4), argument, has(libc::CLONE_NEWUSER, 0, 1), errno(libc::EPERM), allow]);
    }
    if extra.network {
        let (unix, netlink) = (libc::AF_UNIX.cast_unsigned(), libc::AF_NETLINK.cast_unsigned());
        program.extend([
            is(libc::SYS_socket, 6),
            argument,
            only_if(unix, 1),
            allow,
            only_if(netlink, 1),
            allow,
        ]);
        program.push(errno(libc::EPERM));
    }
    program.push(allow);
    program
}
