//! Calls the C library's name service switch. Each call can block for as long as the directory takes.
#![expect(unsafe_code, reason = "no dependency wraps getpwuid_r(3) and its relatives")]

use std::ffi::{CStr, CString, c_char, c_int};
use std::io;
use std::mem::MaybeUninit;

use super::User;

/// The limit on one entry's size. A group's entry lists all of its members.
const BUFFER_BYTES_MAX: usize = 64 << 20;

/// The signature that the four lookup functions share.
type Lookup<K, E> = unsafe extern "C" fn(K, *mut E, *mut c_char, usize, *mut *mut E) -> c_int;

/// Calls `function` with ever larger buffers, and passes the entry to `convert` while its buffer is alive. The
/// error `NotFound` means that the entry is either missing or unavailable.
///
/// # Safety
/// `key` must be valid for `function`.
unsafe fn look_up<K: Copy, E, T>(
    function: Lookup<K, E>,
    key: K,
    convert: impl FnOnce(&E) -> T,
) -> io::Result<Option<T>> {
    let mut buffer = vec![0; 4096];
    loop {
        let (mut entry, mut found) = (MaybeUninit::uninit(), std::ptr::null_mut());
        // SAFETY: the entry, the buffer and the result outlive the call, and the length is the buffer's.
        match unsafe { function(key, entry.as_mut_ptr(), buffer.as_mut_ptr(), buffer.len(), &raw mut found) }
        {
            // SAFETY: after a success, the result is null or points to the initialized entry.
            0 => return Ok(unsafe { found.as_ref() }.map(convert)),
            libc::ERANGE if buffer.len() < BUFFER_BYTES_MAX => buffer.resize(buffer.len() * 4, 0),
            // nslcd and sssd report an outage in this way, but other modules report a missing entry.
            libc::ENOENT | libc::ESRCH | libc::EBADF | libc::EPERM => {
                return Err(io::ErrorKind::NotFound.into());
            }
            code => return Err(io::Error::from_raw_os_error(code)),
        }
    }
}

/// # Safety
/// `field` must be null or point to a C string.
unsafe fn text(field: *const c_char) -> String {
    if field.is_null() {
        return String::new();
    }
    // SAFETY: the caller guarantees it.
    unsafe { CStr::from_ptr(field) }.to_string_lossy().into_owned()
}

pub(super) fn user(uid: u32) -> io::Result<Option<User>> {
    let convert = |entry: &libc::passwd| {
        let fields = [entry.pw_name, entry.pw_gecos, entry.pw_dir, entry.pw_shell];
        // SAFETY: the fields of a found entry are C strings in its buffer.
        let [name, full_name, home, shell] = fields.map(|field| unsafe { text(field) });
        User { name, uid, full_name, home: home.into(), shell }
    };
    // SAFETY: every number is a valid key.
    unsafe { look_up(libc::getpwuid_r, uid, convert) }
}

pub(super) fn group_name(gid: u32) -> io::Result<Option<String>> {
    // SAFETY: every number is a valid key, and the name of a found entry is a C string in its buffer.
    unsafe { look_up(libc::getgrgid_r, gid, |entry| text(entry.gr_name)) }
}

pub(super) fn uid(name: &str) -> io::Result<Option<u32>> {
    let Ok(name) = CString::new(name) else { return Ok(None) };
    // SAFETY: the name is a C string that outlives the call.
    unsafe { look_up(libc::getpwnam_r, name.as_ptr(), |entry| entry.pw_uid) }
}

pub(super) fn gid(name: &str) -> io::Result<Option<u32>> {
    let Ok(name) = CString::new(name) else { return Ok(None) };
    // SAFETY: the name is a C string that outlives the call.
    unsafe { look_up(libc::getgrnam_r, name.as_ptr(), |entry| entry.gr_gid) }
}
