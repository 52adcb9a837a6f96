//! Tests that jobs cannot access files, processes or system calls outside their sandbox.

use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};

use kos_kernels::{Sandbox, Task};
use kos_types::lacks_linux;

use crate::fixture::{ExecutorFixture, USER, read};

/// Copies the `intruder` example to the mount, and returns a task that attempts the given operations.
fn intruder(fixture: &ExecutorFixture, tries: &[String]) -> Task {
    let program = fixture.mount_path("intruder");
    let copied = Command::new("cp").arg(example("intruder")).arg(&program).status().expect("cp");
    assert!(copied.success());
    let mut argv = vec![program.to_str().expect("text")];
    argv.extend(tries.iter().map(String::as_str));
    fixture.task(&argv)
}

/// Returns the path of one of this crate's example programs, which Cargo builds together with the tests.
pub(crate) fn example(name: &str) -> std::path::PathBuf {
    let own = std::env::current_exe().expect("own path");
    // Cargo puts a test executable into `build/PACKAGE/HASH/out`.
    let path = own.ancestors().nth(5).expect("a target directory").join("examples").join(name);
    assert!(path.exists(), "{} is not built: run all tests of the package", path.display());
    path
}

pub(crate) fn foreign_and_unlisted_files_are_denied(fixture: &ExecutorFixture) {
    for (name, uid, mode) in
        [("theirs", 5000, 0o600), ("open", USER, 0o666), ("named", USER, 0o666), ("read", USER, 0o666)]
    {
        fs::create_dir(fixture.mount_path(name)).expect("directory");
        fs::set_permissions(fixture.mount_path(name), Permissions::from_mode(0o777)).expect("chmod");
        let file = fixture.mount_path(name).join("file");
        fs::write(&file, "words").expect("write");
        chown(&file, Some(uid), Some(uid)).expect("chown");
        fs::set_permissions(&file, Permissions::from_mode(mode)).expect("chmod");
    }
    let script = "for dir in $MOUNT /kos; do for name in theirs open named read; do
        cat $dir/$name/file > /dev/null && echo -n r; echo words > $dir/$name/file && echo -n w; echo -n ' '; done; done;
        mv $MOUNT/named/file file && mv file $MOUNT/named/file && echo moved
        echo x > /var/lib/kos-test || echo x > /etc/kos-test || cat /dev/vda /dev/sda /dev/mem || echo the machine is as it was";
    for sandbox in [Sandbox::Full, Sandbox::Light] {
        // Builds the expected output of the script, which tries four files under `$MOUNT` and again under
        // `/kos`. `Sandbox::Light` does not bind the mount at `/kos`, so those four tries fail and print only
        // a space each.
        let doubled = |once: &str| {
            if sandbox == Sandbox::Full { once.repeat(2) } else { format!("{once}{}", " ".repeat(4)) }
        };
        let rest = "moved\nthe machine is as it was\n";
        let mut task = fixture.script(script);
        task.sandbox = sandbox;
        assert_eq!(fixture.output(&task), doubled(" rw rw rw ") + rest, "{}", read(&task.stderr));
        let mut task = fixture.script(script);
        task.sandbox = sandbox;
        (task.writes, task.reads) = (vec![fixture.mount_path("named")], vec![fixture.mount_path("read")]);
        assert_eq!(fixture.output(&task), doubled("  rw r ") + rest, "{}", read(&task.stderr));
        // The restrictions in `reads` and `writes` also apply to root's jobs.
        (task.uid, task.gid) = (0, 0);
        task.argv[2] = "cat $MOUNT/theirs/file || cat $MOUNT/read/file".into();
        fs::write(&task.stdout, "").expect("clear");
        assert_eq!(fixture.output(&task), "words\n");
    }
}

/// A job must not gain extra access by listing a path in `reads`. The test tries a path outside the mount, a
/// link that leads outside, and a directory that the user cannot search.
pub(crate) fn listed_paths_must_be_accessible_and_on_mount(fixture: &ExecutorFixture) {
    let state = fixture.dirs().state();
    let link = fixture.mount_path("way-out");
    symlink(&state, &link).expect("link");
    let closed = fixture.mount_path("closed");
    fs::create_dir(&closed).expect("directory");
    fs::write(closed.join("secret"), "secret\n").expect("write");
    fs::set_permissions(&closed, Permissions::from_mode(0o700)).expect("chmod");
    for sandbox in [Sandbox::Full, Sandbox::Light] {
        for dir in [&state, &link, &fixture.mount_path("../state"), &closed] {
            for named in [dir.clone(), dir.join("secret")] {
                let mut task = fixture.script(&format!("cat {}/secret", dir.display()));
                (task.sandbox, task.reads) = (sandbox, vec![named]);
                let ended = fixture.run(&task);
                assert!(ended.exit != 0 && read(&task.stdout).is_empty(), "{ended:?}");
            }
        }
        let mut task = fixture.script("true");
        (task.sandbox, task.uid, task.writes) = (sandbox, 0, vec!["/".into()]);
        let ended = fixture.run(&task);
        assert!(ended.reason.contains("must exist on kosfs"), "{ended:?}");
    }
}

pub(crate) fn other_processes_are_out_of_reach(fixture: &ExecutorFixture) {
    let mut other = Command::new("setpriv");
    // The target process exits on its own if the test fails before killing it.
    other.args(["--reuid", &USER.to_string(), "--clear-groups", "sleep", "60"]);
    let mut other = other.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("sleep");
    let pid = other.id();
    for (sandbox, uid) in [(Sandbox::Full, USER), (Sandbox::Light, USER), (Sandbox::Light, 0)] {
        let mut tries = vec!["trace", "signal"];
        // Landlock confines signals only from ABI version 6, which came with Linux 6.12.
        if sandbox == Sandbox::Light && lacks_linux((6, 12)) {
            tries.pop();
        }
        let mut task =
            intruder(fixture, &tries.iter().map(|name| format!("{name}={pid}")).collect::<Vec<_>>());
        (task.sandbox, task.uid) = (sandbox, uid);
        let (none, refused) = (libc::ESRCH, libc::EPERM);
        let error = if sandbox == Sandbox::Full { none } else { refused };
        let wanted: String = tries.iter().map(|name| format!("{name}: {error}\n")).collect();
        assert_eq!(fixture.output(&task), wanted);
    }
    assert!(other.try_wait().expect("sleep").is_none(), "the target process was killed");
    other.kill().and_then(|()| other.wait()).expect("kill");
}

pub(crate) fn the_nodes_state_and_services_are_out_of_reach(fixture: &ExecutorFixture) {
    let state = fixture.dirs().state();
    let service = std::path::PathBuf::from(format!("/run/kos-test-{}", std::process::id()));
    let listener = UnixListener::bind(&service).expect("socket");
    for (sandbox, uid) in [(Sandbox::Full, USER), (Sandbox::Full, 0), (Sandbox::Light, 0)] {
        let secret = state.join("secret");
        let mut task = fixture.script(&format!("cat {0} || echo x > {0} || echo closed", secret.display()));
        (task.sandbox, task.uid) = (sandbox, uid);
        assert_eq!(fixture.output(&task), "closed\n");
        assert_eq!(read(&secret), "secret\n");
        if sandbox == Sandbox::Full {
            let sockets =
                [state.join("kos.sock"), service.clone()].map(|path| format!("socket={}", path.display()));
            let mut task = intruder(fixture, &sockets);
            task.uid = uid;
            assert_eq!(fixture.output(&task), format!("socket: {0}\nsocket: {0}\n", libc::ENOENT));
        }
    }
    drop(listener);
    fs::remove_file(service).expect("remove");
}

pub(crate) fn network_is_available_only_on_request(fixture: &ExecutorFixture) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let port = listener.local_addr().expect("address").port();
    for (sandbox, refused) in [(Sandbox::Full, libc::ECONNREFUSED), (Sandbox::Light, libc::EPERM)] {
        for (network, error) in [(true, 0), (false, refused), (false, refused)] {
            let mut task = intruder(fixture, &[format!("connect={port}")]);
            (task.sandbox, task.network) = (sandbox, network);
            assert_eq!(fixture.output(&task), format!("connect: {error}\n"));
        }
    }
}

pub(crate) fn dangerous_syscalls_are_denied(fixture: &ExecutorFixture) {
    let tries = ["user-namespace", "clone-user-namespace", "keys", "bpf", "perf", "mount", "handle"];
    for (sandbox, uid) in [(Sandbox::Full, USER), (Sandbox::Full, 0), (Sandbox::Light, 0)] {
        let mut task = intruder(fixture, &tries.map(String::from));
        (task.sandbox, task.uid) = (sandbox, uid);
        let refused: String = tries.iter().map(|name| format!("{name}: {}\n", libc::EPERM)).collect();
        assert_eq!(fixture.output(&task), refused);
    }
    let mut task = fixture.script("grep -E 'CapEff|NoNewPrivs' /proc/self/status");
    task.uid = 0;
    // The mask contains only CHOWN, DAC_OVERRIDE, FOWNER, FSETID, KILL, SETGID, SETUID and NET_BIND_SERVICE.
    assert_eq!(fixture.output(&task), "CapEff:\t00000000000004fb\nNoNewPrivs:\t1\n");
}

/// Tests changes to the mode, timestamps and attributes of a host file that the job's user owns. Landlock
/// does not restrict such changes.
pub(crate) fn host_files_are_read_only(fixture: &ExecutorFixture) {
    let outside = tempfile::tempdir_in("/var/lib").expect("directory");
    fs::set_permissions(outside.path(), Permissions::from_mode(0o755)).expect("chmod");
    let file = outside.path().join("file");
    for (uid, sandbox) in [(USER, Sandbox::Full), (0, Sandbox::Full), (USER, Sandbox::Light)] {
        fs::write(&file, "words").expect("write");
        chown(&file, Some(uid), Some(uid)).expect("chown");
        fs::set_permissions(&file, Permissions::from_mode(0o644)).expect("chmod");
        let script = format!(
            "for change in 'chmod 600' 'chgrp {uid}' 'touch -d @0' 'setfattr -n user.a -v b' 'truncate -s 0'; do
            $change {0} 2>/dev/null && echo \"$change\"; done; echo done; cat {0}; echo; echo kept > $MOUNT/own",
            file.display()
        );
        fs::write(fixture.mount_path("own"), "").expect("write");
        chown(fixture.mount_path("own"), Some(uid), Some(uid)).expect("chown");
        let mut task = fixture.script(&script);
        (task.uid, task.gid, task.sandbox) = (uid, uid, sandbox);
        let output = fixture.output(&task);
        assert_eq!(read(&fixture.mount_path("own")), "kept\n", "what is mounted stays writable");
        if sandbox == Sandbox::Full {
            assert_eq!(output, "done\nwords\n", "as {uid}");
        } else {
            // The light sandbox allows metadata changes, which is a documented limitation. It denies
            // truncation from Linux 6.2 on.
            assert!(output.starts_with("chmod 600\nchgrp"), "{output}");
            assert!(lacks_linux((6, 2)) || output.ends_with("\ndone\nwords\n"), "{output}");
        }
    }
}
