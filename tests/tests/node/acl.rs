//! Tests of POSIX ACLs, using setfacl and getfacl.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use kos_tests::Daemon;

fn run(program: &str, args: &[&str], path: &Path) -> String {
    let out = Command::new(program).args(args).arg(path).output().expect(program);
    assert!(out.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).expect("text")
}

/// Returns the file's ACL entries as getfacl prints them, with user names.
fn acl_of(path: &Path) -> String {
    run("getfacl", &["-cpE"], path)
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("stat").mode() & 0o7777
}

/// Returns true if a process running as `nobody` can read the file, which exercises the kernel's permission
/// check.
fn nobody_reads(path: &Path) -> bool {
    let out = Command::new("setpriv")
        .args(["--reuid=65534", "--regid=65534", "--clear-groups", "cat"])
        .arg(path)
        .output()
        .expect("setpriv");
    out.status.success()
}

#[test]
fn acl_grants_access_and_mask_shows_in_mode() {
    let mut daemon = Daemon::start();
    // Let other users traverse the test's temporary directory.
    fs::set_permissions(daemon.state().parent().expect("root"), fs::Permissions::from_mode(0o755))
        .expect("chmod");
    let path = daemon.mem().join("file");
    fs::write(&path, b"x").expect("write");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("chmod");
    assert!(!nobody_reads(&path));
    run("setfacl", &["-m", "u:nobody:r"], &path);
    assert!(nobody_reads(&path));
    assert_eq!(mode(&path), 0o640, "the mask is the group's bits");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("chmod");
    assert!(acl_of(&path).contains("mask::---") && !nobody_reads(&path), "chmod sets the mask");
    run("setfacl", &["-m", "m::r"], &path);
    daemon.kill();
    daemon.spawn();
    assert!(nobody_reads(&path) && acl_of(&path).contains("user:nobody:r--"), "through kill -9");
    run("setfacl", &["-b"], &path);
    assert!(!nobody_reads(&path) && !acl_of(&path).contains("nobody"));
    daemon.stop();
}

#[test]
fn default_acl_is_inherited_and_overrides_umask() {
    let mut daemon = Daemon::start();
    let dir = daemon.mem().join("dir");
    fs::create_dir(&dir).expect("mkdir");
    run("setfacl", &["-d", "-m", "u::rwx,g::rwx,o::-,u:nobody:rw"], &dir);
    run("sh", &["-c", "umask 077; cd \"$0\" && echo x >file && mkdir sub"], &dir);
    let file = acl_of(&dir.join("file"));
    assert!(file.contains("user:nobody:rw-") && file.contains("mask::rw-"), "{file}");
    assert_eq!(mode(&dir.join("file")), 0o660);
    let sub = acl_of(&dir.join("sub"));
    assert!(sub.contains("default:user:nobody:rw-") && sub.contains("user:nobody:rw-"), "{sub}");
    let copy = daemon.mem().join("copy");
    run("cp", &["-a", dir.to_str().expect("utf-8")], &copy);
    assert_eq!((acl_of(&copy), acl_of(&copy.join("file"))), (acl_of(&dir), acl_of(&dir.join("file"))));
    daemon.stop();
}
