//! Tests of guests. A guest is a machine that may mount only one directory of the cluster. The tests check
//! what programs on a guest see, and which of its requests the leader refuses.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kos_rpc::{Address, Client, ClientOptions, Identity};
use kos_tests::{Rng, is_mounted, wait_for};
use kos_types::fabric::{Files as _, Jobs as _, Locks as _, Stripes as _};
use kos_types::{
    Access, Error, ExtentPut, Fabric as _, FileLock, Ino, JobId, Kind, LockKind, Op, Policy, Result, SetAttr,
    Source,
};
use rustix::mount::{UnmountFlags, unmount};

use crate::test_env::{LEN, TestEnv};

/// An ordinary user ID. A guest (a machine that may mount only one shared directory) may act as any user
/// except root.
const USER: u32 = 1234;
const NOBODY: u32 = 65534;

struct Guest<'a> {
    place: &'a TestEnv,
    state: PathBuf,
    dir: PathBuf,
}

impl<'a> Guest<'a> {
    /// Adds a guest to the cluster by running `kos init` and then the `kos join` command that it prints. The
    /// join uses an empty data directory, as it would on a new machine.
    fn join(env: &'a TestEnv, name: &str, init: &[&str]) -> Self {
        let output = env.kos(&[&["init"], init].concat(), 0);
        let line =
            output.lines().find_map(|line| line.trim().strip_prefix("sudo kos ")).expect("the join command");
        let (state, dir) = (env.root.path().join(format!("{name}-state")), env.root.path().join(name));
        let words: Vec<&str> = line.split(' ').chain(["--mount", dir.to_str().expect("a path")]).collect();
        env.kos_on(&[&state], &words, 0);
        Self { place: env, state, dir }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.join("mem/team").join(name)
    }
}

impl Drop for Guest<'_> {
    fn drop(&mut self) {
        if is_mounted(&self.dir) {
            unmount(&self.dir, UnmountFlags::DETACH).expect("unmounts");
        }
    }
}

fn address() -> String {
    let port = TcpListener::bind((kos_tests::own_loopback_ip(), 0)).and_then(|port| port.local_addr());
    port.expect("a free port").to_string()
}

fn names(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").file_name());
    let mut names: Vec<_> = names.map(|name| name.into_string().expect("a name")).collect();
    names.sort();
    names
}

fn is_denied<T>(done: std::io::Result<T>) -> bool {
    done.is_err_and(|e| e.kind() == ErrorKind::PermissionDenied)
}

fn create_files(env: &TestEnv) -> Vec<u8> {
    let data = Rng::new(8).bytes(LEN);
    for dir in ["team", "team/closed"] {
        fs::create_dir(env.mem(dir)).expect("mkdir");
    }
    for name in ["secret", "team/roots", "team/users", "team/closed/users"] {
        env.write_synced(name, &data);
    }
    for name in ["team/roots", "team/closed"] {
        fs::set_permissions(env.mem(name), fs::Permissions::from_mode(0o600)).expect("chmod");
    }
    for name in ["team", "team/users", "team/closed/users"] {
        chown(env.mem(name), Some(USER), Some(USER)).expect("chown");
    }
    data
}

#[test]
fn a_guest_sees_its_directory_and_its_root_is_nobody() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let data = create_files(&env);
    let (addr, team) = (address(), env.mem("team"));
    let share = ["--listen", &addr, "--share", team.to_str().expect("a path")];
    let guest = Guest::join(&env, "guest", &share);

    assert_eq!(
        (names(&guest.dir), names(&guest.dir.join("mem"))),
        (vec!["mem".into(), "snap".into()], vec!["team".into()])
    );
    assert!(File::open(guest.dir.join("mem/secret")).is_err_and(|e| e.kind() == ErrorKind::NotFound));
    assert!(is_denied(fs::write(guest.dir.join("mem/new"), "x")));
    assert!(fs::read(guest.file("users")).expect("reads") == data);
    let mut file = File::create(guest.file("own")).expect("creates");
    file.write_all(&data).and_then(|()| file.sync_all()).expect("writes");
    drop(file);
    assert!(env.read("team/own") == data);
    assert_eq!(fs::metadata(env.mem("team/own")).expect("stat").uid(), NOBODY);
    fs::remove_file(guest.file("own")).expect("removes");
    symlink("../secret", guest.file("link")).expect("a link");
    assert!(fs::read(guest.file("link")).is_err(), "it leads out");
    // The guest's root user has no more rights than an ordinary user.
    assert!(is_denied(fs::read(guest.file("roots"))) && is_denied(chown(guest.file("users"), Some(0), None)));
    let open = fs::Permissions::from_mode(0o666);
    assert!(is_denied(fs::set_permissions(guest.file("roots"), open)));

    // A guest that joins with `--trust-root` has root's rights, but only inside the shared directory.
    let trusted = Guest::join(&env, "trusted", &[&share[..], &["--trust-root"]].concat());
    assert!(fs::read(trusted.file("roots")).expect("reads") == data);
    chown(trusted.file("users"), Some(0), None).expect("chown");
    assert!(File::open(trusted.dir.join("mem/secret")).is_err());
    drop(trusted);

    assert_raw_requests_are_refused(&guest);
    let state = guest.state.clone();
    drop(guest);
    wait_for_mounts(&env, 1);

    // Revoke the guest's access by deleting its permissions file.
    let guests = env.state().join("tls/guests");
    let of =
        |entry: &fs::DirEntry| fs::read_to_string(entry.path()).expect("rights").contains("root = false");
    let own = fs::read_dir(&guests).expect("guests").flatten().find(of).expect("its own");
    fs::remove_file(own.path()).expect("removes");
    env.kos(&["down"], 0);
    env.kos(&["up"], 0);
    let again = Client::connect(options(&state), Duration::ZERO).map(drop);
    assert_eq!(again.map_err(|e| e.kind()), Err(Kind::NotPermitted));
    env.kos(&["down"], 0);
}

/// Waits until the status lists `count` mounts. A mount leaves the list only after its session has ended.
fn wait_for_mounts(env: &TestEnv, count: usize) {
    wait_for("mounts to end", || env.status(0)["mounts"].as_array().map(Vec::len) == Some(count));
}

fn options(state: &Path) -> ClientOptions {
    let joined = fs::read_to_string(state.join("joined.toml")).expect("how it joined");
    let host =
        joined.lines().find_map(|line| line.strip_prefix("host = \"")?.strip_suffix('"')).expect("a host");
    let identity = Identity::load(state).expect("its certificate");
    let server = Address::cluster(host, identity).expect("an address");
    ClientOptions { server, dir: "test".into(), source: "test".into(), timeout: Duration::from_secs(5) }
}

/// Sends forbidden requests directly over RPC. The leader must refuse them, because a guest can bypass its
/// own mount's checks.
fn assert_raw_requests_are_refused(guest: &Guest<'_>) {
    fn refused<T: std::fmt::Debug>(what: &str, done: Result<T>) {
        let is_refusal = |e: &Error| {
            matches!(e.kind(), Kind::NotPermitted | Kind::NotFound | Kind::Stale | Kind::Unsupported)
        };
        assert!(done.as_ref().is_err_and(is_refusal), "{what}: {done:?}");
    }
    let ino = |name| Ino(fs::metadata(guest.place.mem(name)).expect("stat").ino());
    let (secret, roots, users, team) = (ino("secret"), ino("team/roots"), ino("team/users"), ino("team"));
    let client = Client::connect(options(&guest.state), Duration::ZERO).expect("connects");
    for hidden in [secret, roots, ino("team/closed/users")] {
        refused("extents", client.extents(hidden, 0, 1 << 20));
        refused("open", client.open(hidden, Access::Read));
        refused("reserve", client.reserve(hidden, 1, 1));
        let set = SetAttr { mode: Some(0o666), ..SetAttr::default() };
        refused("chmod", client.propose(Op::SetAttr { ino: hidden, set }));
        refused("punch", client.propose(Op::Punch { ino: hidden, off: 0, len: 4096 }));
        let copy = Op::Clone { from: hidden, from_off: 0, to: users, to_off: 0, len: 4096 };
        refused("clone", client.propose(copy));
    }
    refused("attr", client.attr(secret));
    refused("attribute", client.xattr(users, b"trusted.x"));
    refused("xattrs", client.xattrs(secret));
    let lock = FileLock { owner: 1, kind: Some(LockKind::Write), start: 0, end: 9, pid: 1, flock: false };
    refused("lock", client.set_lock(secret, &lock, None));
    refused("link", client.propose(Op::Link { ino: secret, parent: team, name: b"in".to_vec() }));
    refused("job", client.job(JobId(1)));
    refused("snapshot", client.propose(Op::TakeSnapshot { name: b"x".to_vec() }));
    refused("control", client.control("sys/events"));

    // A guest must not be able to read or reference other files' stripes by guessing their IDs.
    let map = client.extents(users, 0, LEN as u64).expect("its own");
    let Source::Stripe(own, _) = map.extents[0].source else { panic!("{map:?}") };
    client.read_stripe(own, 0, &mut [0; 16]).expect("reads");
    for number in 0..200 {
        let stripe = kos_types::StripeId(own.0 - own.0 % 256 + number);
        let known =
            map.extents.iter().any(|extent| matches!(extent.source, Source::Stripe(id, _) if id == stripe));
        if !known {
            refused("stripe", client.read_stripe(stripe, 0, &mut [0; 16]));
        }
        let extents = vec![ExtentPut { off: 0, len: 4096, stripe, at: 0 }];
        let (stripes, holes, inline) = (Vec::new(), Vec::new(), Vec::new());
        let commit = Op::Commit {
            ino: users,
            stripes,
            holes,
            extents,
            inline,
            size_min: 0,
            mtime: None,
            may_exceed_quota: false,
        };
        refused("commit", client.propose(commit));
    }
    let pinned = Policy { pin: kos_types::Pin::Ram, ..Policy::default() };
    refused("pin", client.write_stripe(pinned, &[1; 4096]));
    client.leave().expect("leaves");
    wait_for_mounts(guest.place, 2);
}
