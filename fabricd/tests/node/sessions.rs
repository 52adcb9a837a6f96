//! Tests the lifecycle of persisted sessions, and that an ended session leaves nothing in the metadata.

use std::io::{self, Read as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use fabricd::{MountDescription, SESSION_RETENTION, Session, Sessions};
use kos_rpc::limits::MOUNTS_MAX;
use kos_rpc::{Address, Client, ClientSession, GuestRights, Server, SessionClaim};
use kos_types::fabric::{Files as _, Locks as _, SealedCacheAccess as _};
use kos_types::lease::{Epoch, ToLeader};
use kos_types::{
    Access, Cred, Fabric, FileKind, FileLock, Ino, Kind, LockKind, LockOutcome, Op, Policy, ROOT, Reply,
    StripeId, XattrMode,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{SocketHost, node};

fn test_mount() -> MountDescription {
    MountDescription { pid: 1, addr: None, node: None, dir: "/mnt".into(), source: "kos.sock".into() }
}

fn mkdir(name: &str) -> Op {
    Op::Create {
        parent: ROOT,
        name: name.as_bytes().to_vec(),
        kind: FileKind::Dir,
        mode: 0o755,
        umask: 0,
        cred: Cred { uid: 0, gid: 0 },
        rdev: 0,
        target: Vec::new(),
    }
}

fn join(sessions: &Arc<Sessions>, claim: Option<SessionClaim>) -> Arc<Session> {
    sessions.join(test_mount(), claim, (&[], &[]), None).expect("joins")
}

/// Reports that the mount holds no leases, which is the last step of reconnecting to a new leader.
fn report_leases(session: &Session) {
    session.lease_message(Epoch(session.claim().epoch), ToLeader::Hello { sent: 0, held: Vec::new() });
}

const fn byte_lock(start: u64) -> FileLock {
    FileLock { owner: 1, kind: Some(LockKind::Write), start, end: start + 1, pid: 1, flock: false }
}

#[test]
fn disconnected_session_is_retained_then_deleted() {
    let state = tempfile::tempdir().expect("temporary directory");
    let first = node(state.path());
    let sessions = Sessions::new(Arc::clone(&first)).expect("hub");
    let session = join(&sessions, None);
    let claim = session.claim();
    let made = session.propose_numbered(1, 0, mkdir("a")).expect("made");
    let Reply::Attr(_) = made else { panic!("{made:?}") };
    sessions.expire(Instant::now() + 2 * SESSION_RETENTION).expect("expire");
    assert_eq!(
        first.sessions().expect("sessions"),
        [(claim.session, claim.epoch, false)],
        "the client is connected"
    );
    drop(session);
    sessions.expire(Instant::now()).expect("expire");
    let session = join(&sessions, Some(claim));
    assert_eq!(session.claim(), claim);
    assert_eq!(session.propose_numbered(1, 0, mkdir("a")), Ok(made.clone()), "done once");
    drop((session, sessions));

    // The session and its recorded replies also survive a restart.
    Arc::into_inner(first).expect("the only one").close().expect("close");
    let second = node(state.path());
    let sessions = Sessions::new(Arc::clone(&second)).expect("hub");
    sessions.expire(Instant::now()).expect("expire");
    let session = join(&sessions, Some(claim));
    assert_eq!(session.propose_numbered(1, 0, mkdir("a")), Ok(made), "done once");
    drop(session);
    sessions.expire(Instant::now() + SESSION_RETENTION).expect("expire");
    assert_eq!(second.sessions().expect("sessions"), []);
    let session = join(&sessions, Some(claim));
    assert_ne!(session.claim(), claim, "a late client gets a new session");
    let again = session.propose_numbered(1, 0, mkdir("a")).expect_err("there already");
    assert_eq!(again.kind(), Kind::Exists);
    session.leave();
    drop(session);
    assert_eq!(second.sessions().expect("sessions"), [], "at once");
    drop(sessions);
    Arc::into_inner(second).expect("the only one").close().expect("close");
    assert_eq!(records(state.path()), 0);
}

/// After a daemon restart, unsealing a file (making it writable again) must fail at first. A mount may still
/// be reading a cached copy of the file that it got from the previous daemon. The new daemon must wait for
/// the mounts to report which copies they use.
#[test]
fn unseal_after_restart_fails_until_mounts_report_their_loans() {
    let state = tempfile::tempdir().expect("temporary directory");
    let first = node(state.path());
    let sessions = Sessions::new(Arc::clone(&first)).expect("hub");
    let session = join(&sessions, None);
    let (claim, was_resumed) = (session.claim(), session.was_resumed());
    assert!(!was_resumed, "a new session is not resumed");
    let Op::Create { parent, mode, umask, cred, rdev, .. } = mkdir("") else { panic!("mkdir") };
    let (kind, target) = (FileKind::File, Vec::new());
    let made =
        session.propose(Op::Create { parent, name: b"file".into(), kind, mode, umask, cred, rdev, target });
    let Ok(Reply::Attr(file)) = made else { panic!("{made:?}") };
    let (ino, name) = (file.ino, b"user.kos.seal".to_vec());
    let seal = Op::SetXattr { ino, name: name.clone(), value: b"1".into(), mode: XattrMode::Any };
    session.propose(seal).expect("sealed");
    drop((session, sessions));
    Arc::into_inner(first).expect("the only one").close().expect("close");

    let second = node(state.path());
    let sessions = Sessions::new(Arc::clone(&second)).expect("hub");
    let local = sessions.embedded_session();
    let unseal = || local.propose(Op::RemoveXattr { ino, name: name.clone() }).map(drop);
    let busy = |why: &str| assert_eq!(unseal().expect_err(why).kind(), Kind::InUse, "{why}");
    busy("the mount has not reconnected");
    let session = sessions.join(test_mount(), Some(claim), (&[ino], &[]), None).expect("joins");
    assert!(session.was_resumed());
    busy("the mount holds a cached copy");
    assert!(!join(&sessions, Some(claim)).was_resumed(), "once");
    session.return_cached(ino);
    unseal().expect("unsealed");
    drop((session, local, sessions));
    Arc::into_inner(second).expect("the only one").close().expect("close");
}

/// A sealed (immutable) file cannot be unsealed while a mount has it open. The mount caches the file's
/// contents during that time.
#[test]
fn a_seal_stays_while_a_mount_has_the_file_open() {
    let state = tempfile::tempdir().expect("temporary directory");
    let node = node(state.path());
    let sessions = Sessions::new(Arc::clone(&node)).expect("hub");
    let (session, local) = (join(&sessions, None), sessions.embedded_session());
    let (ino, name) = (create_unnamed(&session, 1), b"user.kos.seal".to_vec());
    let seal = Op::SetXattr { ino, name: name.clone(), value: b"1".into(), mode: XattrMode::Any };
    session.propose(seal).expect("sealed");
    let unseal = || local.propose(Op::RemoveXattr { ino, name: name.clone() }).map(drop);
    assert!(session.open(ino, Access::Read).expect("opened").sealed);
    assert_eq!(unseal().map_err(|e| e.kind()), Err(Kind::InUse));
    assert!(session.attr(ino).expect("attributes").sealed);
    session.close(ino, Access::Read);
    unseal().expect("nobody has it open");
    drop((session, local, sessions));
    Arc::into_inner(node).expect("the only one").close().expect("close");
}

/// A read-only client does not delay shutdown, and its session is not stored in the metadata. An example of
/// such a client is a node that fetches files for its cache.
#[test]
fn read_only_client_has_no_persisted_session() {
    let state = tempfile::tempdir().expect("temporary directory");
    let node = node(state.path());
    let sessions = Sessions::new(Arc::clone(&node)).expect("hub");
    let reader = sessions
        .join(MountDescription { dir: String::new(), ..test_mount() }, None, (&[], &[]), None)
        .expect("joins");
    assert!(reader.attr(ROOT).is_ok());
    assert_eq!(reader.propose_numbered(1, 0, mkdir("a")).map_err(|e| e.kind()), Err(Kind::Fenced));
    assert_eq!((sessions.client_mounts(), node.sessions().expect("sessions")), (Vec::new(), Vec::new()));
    sessions.retire().expect("it holds nothing");
    reader.leave();
    drop((reader, sessions));
    Arc::into_inner(node).expect("the only one").close().expect("close");
}

fn create_unnamed(session: &Session, seq: u64) -> Ino {
    let op = Op::CreateUnnamed { parent: ROOT, mode: 0o600, umask: 0, cred: Cred { uid: 0, gid: 0 } };
    match session.propose_numbered(seq, 0, op) {
        Ok(Reply::Attr(attr)) => attr.ino,
        other => panic!("{other:?}"),
    }
}

#[test]
fn open_unnamed_file_survives_restart() {
    let state = tempfile::tempdir().expect("temporary directory");
    let first = node(state.path());
    let sessions = Sessions::new(Arc::clone(&first)).expect("hub");
    let session = join(&sessions, None);
    let claim = session.claim();
    let files = [1, 2].map(|seq| create_unnamed(&session, seq));
    drop((session, sessions));
    Arc::into_inner(first).expect("the only one").close().expect("close");

    let second = node(state.path());
    let sessions = Sessions::new(Arc::clone(&second)).expect("hub");
    let exists = || files.map(|ino| second.attr(ino).is_ok());
    sessions.expire(Instant::now()).expect("expire");
    assert_eq!(exists(), [true; 2], "the mount has not reconnected");
    let session = join(&sessions, Some(claim));
    session.open(files[1], Access::Read).expect("open");
    session.propose(Op::Reap { ino: files[1] }).expect("deferred");
    session.close(files[1], Access::Read);
    sessions.expire(Instant::now() + Duration::from_secs(600)).expect("expire");
    assert_eq!(exists(), [true; 2], "a session is still restoring its open files");
    session.open(files[0], Access::Read).expect("open");
    report_leases(&session);
    sessions.expire(Instant::now() + Duration::from_secs(20)).expect("expire");
    assert_eq!(exists(), [true, false]);
    session.close(files[0], Access::Read);
    assert_eq!(exists(), [false; 2]);
    drop((session, sessions));
    Arc::into_inner(second).expect("the only one").close().expect("close");
}

/// A killed mount can no longer ask the node to free its unnamed (`O_TMPFILE`) files, so the node must free
/// them by itself. This applies to open files, and to files that were created but not yet opened.
#[test]
fn unnamed_files_of_lost_mount_are_freed_unless_it_returns() {
    let state = tempfile::tempdir().expect("temporary directory");
    let node = node(state.path());
    let sessions = Sessions::new(Arc::clone(&node)).expect("hub");
    let session = join(&sessions, None);
    let claim = session.claim();
    let [open, made, named, shared] = [1, 2, 3, 4].map(|seq| create_unnamed(&session, seq));
    let local = sessions.embedded_session();
    for ino in [open, named, shared] {
        session.open(ino, Access::Write).expect("open");
    }
    local.open(shared, Access::Read).expect("open");
    session.propose(Op::Link { ino: named, parent: ROOT, name: b"named".into() }).expect("link");
    let exists = || [open, made, named, shared].map(|ino| node.attr(ino).is_ok());
    let after = |time| sessions.expire(Instant::now() + time).expect("expire");
    drop(session);
    after(Duration::ZERO);
    assert_eq!(exists(), [true; 4], "it may come back at once");
    let session = join(&sessions, Some(claim));
    session.open(open, Access::Write).expect("open");
    after(Duration::from_secs(600));
    assert_eq!(exists(), [true; 4], "the mount is connected");
    // Repeating the create request returns the recorded reply. It also ties the unnamed file to the new
    // connection, so the file is freed after that connection is lost.
    assert_eq!(create_unnamed(&session, 2), made);
    drop(session);
    after(Duration::from_secs(600));
    assert_eq!(exists(), [false, false, true, true]);
    local.close(shared, Access::Read);
    assert_eq!(exists(), [false, false, true, true], "the file was not reopened, so no reap was requested");
    // When a mount leaves cleanly, its unnamed files are freed immediately.
    let session = join(&sessions, Some(claim));
    let last = create_unnamed(&session, 5);
    session.leave();
    drop(session);
    assert!(node.attr(last).is_err());
    drop((local, sessions));
    Arc::into_inner(node).expect("the only one").close().expect("close");
}

/// Counts the session records and stored replies in a node's metadata. The node must already be closed.
fn records(state: &Path) -> usize {
    let db = rocksdb::DB::open_for_read_only(&rocksdb::Options::default(), state.join("meta"), false)
        .expect("metadata");
    let keys = db.iterator(rocksdb::IteratorMode::Start).map(|pair| pair.expect("metadata").0);
    keys.filter(|key| b"CK".contains(&key[0])).count()
}

#[test]
fn sessions_beyond_retention_limit_end_early() {
    let state = tempfile::tempdir().expect("temporary directory");
    let node = node(state.path());
    let sessions = Sessions::new(Arc::clone(&node)).expect("hub");
    // The node retains at most `MOUNTS_MAX` + 256 sessions. Exceed that limit by four.
    let claims: Vec<_> = (0..MOUNTS_MAX + 260).map(|_| join(&sessions, None).claim()).collect();
    sessions.expire(Instant::now()).expect("expire");
    let left: Vec<_> = node.sessions().expect("sessions").into_iter().map(|(id, ..)| id).collect();
    assert_eq!(left, claims[4..].iter().map(|claim| claim.session).collect::<Vec<_>>());
}

#[test]
fn mount_beyond_limit_is_refused() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).expect("open files");
    let state = tempfile::tempdir().expect("temporary directory");
    let socket = state.path().join("kos.sock");
    let sessions = Sessions::new(node(state.path())).expect("hub");
    let server =
        kos_rpc::serve(&socket, None, 2 * MOUNTS_MAX, SocketHost(Arc::clone(&sessions))).expect("serve");
    let options = kos_rpc::ClientOptions {
        server: Address::Socket(socket),
        dir: "/mnt".into(),
        source: String::new(),
        timeout: Duration::from_secs(60),
    };
    let connect = || Client::connect(options.clone(), Duration::ZERO);
    let mut mounts: Vec<_> = (0..MOUNTS_MAX).map(|_| connect().expect("a session")).collect();
    let refused = connect().expect_err("one too many").to_string();
    assert!(refused.contains("maximum of 1000 mounts"), "{refused}");
    assert!(mounts.iter().all(|mount| mount.attr(ROOT).is_ok()));
    mounts.pop();
    let until = Instant::now() + Duration::from_secs(60);
    while let Err(e) = connect() {
        assert!(Instant::now() < until, "{e}");
        thread::sleep(Duration::from_millis(10));
    }
    drop(mounts);
    Server::stop(server).expect("stop");
}

#[test]
fn guest_is_refused_direct_stripe_access() {
    let state = tempfile::tempdir().expect("temporary directory");
    let sessions = Sessions::new(node(state.path())).expect("hub");
    let rights = GuestRights { path: "/".into(), dir: ROOT.0, root: true };
    let guest = sessions.join(test_mount(), None, (&[], &[]), Some(&rights)).expect("joins");
    let stripe = StripeId(256);
    let asked = [
        guest.assign_stripe(Policy::default()).map(drop),
        guest.confirm_stripe(stripe, 1),
        guest.find_stripe(stripe).map(drop),
    ];
    for outcome in asked {
        let refused = outcome.expect_err("refused for guests").to_string();
        assert!(refused.contains("guests cannot make this request"), "{refused}");
    }
}

#[test]
fn client_with_expired_session_gets_new_session() {
    let state = tempfile::tempdir().expect("temporary directory");
    let socket = state.path().join("kos.sock");
    let node = node(state.path());
    let sessions = Sessions::new(Arc::clone(&node)).expect("hub");
    let serve = || kos_rpc::serve(&socket, None, 64, SocketHost(Arc::clone(&sessions))).expect("serve");
    let server = serve();
    let options = kos_rpc::ClientOptions {
        server: Address::Socket(socket.clone()),
        dir: "/mnt".into(),
        source: String::new(),
        timeout: Duration::from_secs(60),
    };
    let client = Client::connect(options, Duration::from_secs(60)).expect("connects");
    client.propose(mkdir("a")).expect("made");
    Server::stop(server).expect("stop");
    let before = node.sessions().expect("sessions");
    sessions.expire(Instant::now() + SESSION_RETENTION).expect("expire");
    assert_eq!((before.len(), node.sessions().expect("sessions").len()), (1, 0));
    let server = serve();
    client.propose(mkdir("b")).expect("made in another session");
    assert_ne!(node.sessions().expect("sessions"), before);

    // This client uses leases, so its changes must fail with `Fenced` after its session expires. The client
    // must not silently continue in a new session. Its buffered writes depended on its old leases, which
    // other mounts may now hold.
    let create = Op::Create {
        parent: ROOT,
        name: b"log".to_vec(),
        kind: FileKind::File,
        mode: 0o644,
        umask: 0,
        cred: Cred { uid: 0, gid: 0 },
        rdev: 0,
        target: Vec::new(),
    };
    let ino = client.propose(create).and_then(Reply::into_attr).expect("made").ino;
    let commit = || Op::Commit {
        ino,
        stripes: Vec::new(),
        holes: Vec::new(),
        extents: Vec::new(),
        inline: vec![(0, b"old".to_vec())],
        size_min: 3,
        mtime: None,
        may_exceed_quota: false,
    };
    client.lease_session().expect("a session");
    Server::stop(server).expect("stop");
    sessions.expire(Instant::now() + SESSION_RETENTION).expect("expire");
    let server = serve();
    for op in [commit(), mkdir("c")] {
        assert_eq!(client.propose(op).map_err(|e| e.kind()), Err(Kind::Fenced));
    }
    assert_eq!(client.attr(ino).expect("it reads").size, 0);
    client.lease_session().expect("the next session");
    assert_eq!(client.propose(commit()).and_then(Reply::into_attr).expect("committed").size, 3);
    client.leave().expect("leaves");
    Server::stop(server).expect("stop");
    assert_eq!(node.sessions().expect("sessions"), []);
}

/// After a mount has started a new session, it must not send requests over a connection of the old session.
/// Such a connection can be left over because it was busy waiting for a file lock.
#[test]
fn lost_or_closed_session_receives_no_requests() {
    let state = tempfile::tempdir().expect("temporary directory");
    let (socket, node) = (state.path().join("kos.sock"), node(state.path()));
    let sessions = Sessions::new(Arc::clone(&node)).expect("hub");
    let server = kos_rpc::serve(&socket, None, 64, SocketHost(Arc::clone(&sessions))).expect("serve");
    let (patience, source) = (Duration::from_secs(60), String::new());
    let options = kos_rpc::ClientOptions {
        server: Address::Socket(socket),
        dir: "/mnt".into(),
        source,
        timeout: patience,
    };
    let client = Client::connect(options, patience).expect("connects");
    let wanted = FileLock { owner: 1, kind: Some(LockKind::Write), start: 0, end: 1, pid: 1, flock: true };
    client.lease_session().expect("a session");
    assert!(client.suspend_session().is_some());
    assert_eq!(client.set_lock(ROOT, &wanted, None), Ok(LockOutcome::Waiting));
    thread::scope(|scope| {
        let seen = client.locks_changed(u64::MAX, Duration::ZERO).expect("a count");
        let client = &client;
        scope.spawn(move || client.locks_changed(seen, Duration::from_secs(1)).expect("a count"));
        thread::sleep(Duration::from_millis(100));
        client
            .leave()
            .and_then(|()| client.replace_session())
            .and_then(|()| client.lease_session())
            .expect("the next");
    });
    client.reclaim_locks(&|_, _| None, &|lost| panic!("it had no lock: {lost:?}")).expect("an answer");
    client.propose(mkdir("a")).expect("made in the next session");
    assert_eq!(client.set_lock(ROOT, &wanted, None), Ok(LockOutcome::Granted));
    client.leave().expect("leaves");
    Server::stop(server).expect("stop");
    assert_eq!(node.sessions().expect("sessions"), []);
}

/// Starts a proxy that listens on the socket `front` and forwards to the socket `back`.
///
/// Setting the flag `loses` breaks the next connection. The proxy drops the server's first response and
/// disconnects the client, but keeps the server's side open.
fn start_proxy(front: &Path, back: &Path, loses: &Arc<AtomicBool>) {
    let listener = UnixListener::bind(front).expect("listen");
    let (back, loses) = (back.to_owned(), Arc::clone(loses));
    thread::spawn(move || {
        for client in listener.incoming() {
            let client = client.expect("accept");
            let Ok(server) = UnixStream::connect(&back) else { continue };
            let (mut asks, mut asked) =
                (client.try_clone().expect("a copy"), server.try_clone().expect("a copy"));
            let is_lost = loses.swap(false, Ordering::SeqCst);
            thread::spawn(move || {
                // Errors are expected here, because either side may close first.
                _ = io::copy(&mut asks, &mut asked);
                if !is_lost {
                    _ = asked.shutdown(Shutdown::Write);
                }
            });
            thread::spawn(move || {
                let (mut server, mut client) = (server, client);
                if is_lost {
                    server.read_exact(&mut [0]).expect("an answer");
                } else {
                    _ = io::copy(&mut server, &mut client);
                }
                _ = client.shutdown(Shutdown::Both);
                if is_lost {
                    thread::sleep(SESSION_RETENTION);
                }
            });
        }
    });
}

#[test]
fn open_files_are_restored_even_if_first_response_is_lost() {
    let state = tempfile::tempdir().expect("temporary directory");
    let [front, back] = ["front.sock", "kos.sock"].map(|name| state.path().join(name));
    let loses = Arc::default();
    start_proxy(&front, &back, &loses);
    let options = kos_rpc::ClientOptions {
        server: Address::Socket(front),
        dir: "/mnt".into(),
        source: String::new(),
        timeout: Duration::from_secs(60),
    };
    let serve = |sessions: &Arc<Sessions>| {
        kos_rpc::serve(&back, None, 64, SocketHost(Arc::clone(sessions))).expect("serve")
    };
    let first = node(state.path());
    let sessions = Sessions::new(Arc::clone(&first)).expect("hub");
    let server = serve(&sessions);
    let client = Client::connect(options, Duration::from_secs(60)).expect("connects");
    let op = Op::CreateUnnamed { parent: ROOT, mode: 0o600, umask: 0, cred: Cred { uid: 0, gid: 0 } };
    let Reply::Attr(made) = client.propose(op).expect("made") else { panic!("no attributes") };
    client.open(made.ino, Access::Read).expect("open");
    Server::stop(server).expect("stop");
    drop(sessions);
    Arc::into_inner(first).expect("the only one").close().expect("close");

    loses.store(true, Ordering::SeqCst);
    let second = node(state.path());
    let sessions = Sessions::new(Arc::clone(&second)).expect("hub");
    let server = serve(&sessions);
    assert_eq!(client.attr(made.ino).map(|attr| attr.nlink), Ok(0));
    assert!(!loses.load(Ordering::SeqCst), "one answer was lost");
    report_leases(&join(&sessions, Some(client.session().expect("a session").0)));
    sessions.expire(Instant::now() + Duration::from_secs(20)).expect("expire");
    assert_eq!(client.attr(made.ino).map(|attr| attr.nlink), Ok(0), "it is open");
    client.close(made.ino, Access::Read);
    sessions.expire(Instant::now() + Duration::from_secs(20)).expect("expire");
    assert!(client.attr(made.ino).is_err(), "nobody has it open any more");
    drop(client);
    Server::stop(server).expect("stop");
}

#[test]
fn first_mount_to_reconnect_cannot_take_lock_of_another() {
    let state = tempfile::tempdir().expect("temporary directory");
    let first = node(state.path());
    let sessions = Sessions::new(Arc::clone(&first)).expect("hub");
    let [holder, other] = [(); 2].map(|()| join(&sessions, None).claim());
    drop(sessions);
    Arc::into_inner(first).expect("the only one").close().expect("close");

    let sessions = Sessions::new(node(state.path())).expect("hub");
    let other = join(&sessions, Some(other));
    assert_eq!(other.set_lock(ROOT, &byte_lock(0), None), Ok(LockOutcome::Waiting));
    assert_eq!(other.restore_lock(ROOT, &byte_lock(5)), Ok(LockOutcome::Granted), "one that it had");
    report_leases(&other);
    let holder =
        sessions.join(test_mount(), Some(holder), (&[], &[(ROOT, byte_lock(0))]), None).expect("joins");
    assert_eq!(other.set_lock(ROOT, &byte_lock(1), None), Ok(LockOutcome::Waiting), "more locks may follow");
    report_leases(&holder);
    assert_eq!(other.set_lock(ROOT, &byte_lock(0), None), Ok(LockOutcome::Denied));
    assert_eq!(other.set_lock(ROOT, &byte_lock(1), None), Ok(LockOutcome::Granted));
}

#[test]
fn rejoining_mount_keeps_its_locks_and_files_unless_another_took_a_lock() {
    let state = tempfile::tempdir().expect("temporary directory");
    let sessions = Sessions::new(node(state.path())).expect("sessions");
    let (earlier, other, held) = (join(&sessions, None), sessions.embedded_session(), byte_lock(0));
    let (claim, ino) = (earlier.claim(), create_unnamed(&earlier, 1));
    let rejoin = || sessions.join(test_mount(), Some(claim), (&[], &[(ROOT, held)]), None).expect("joins");
    earlier.open(ino, Access::Write).expect("open");
    other.propose(Op::Reap { ino }).expect("deferred");
    assert_eq!(earlier.set_lock(ROOT, &held, None), Ok(LockOutcome::Granted));
    let later = rejoin();
    drop(earlier);
    assert_eq!(other.set_lock(ROOT, &held, None), Ok(LockOutcome::Denied));
    later.open(ino, Access::Write).expect("the file still exists");
    drop(later);
    assert_eq!(rejoin().claim(), claim, "no other mount wanted the lock");
    for change in [held, FileLock { kind: None, ..held }] {
        assert_eq!(other.set_lock(ROOT, &change, None), Ok(LockOutcome::Granted));
    }
    assert_ne!(rejoin().claim(), claim, "the mount must learn that it lost the lock");
}

#[test]
fn lock_that_cannot_be_restored_is_reported_as_lost() {
    const LOCKS: usize = 1100;
    let state = tempfile::tempdir().expect("temporary directory");
    let (socket, node) = (state.path().join("kos.sock"), node(state.path()));
    let serve = |sessions| kos_rpc::serve(&socket, None, 64, SocketHost(sessions)).expect("serve");
    let server = serve(Sessions::new(Arc::clone(&node)).expect("sessions"));
    let (timeout, source) = (Duration::from_secs(60), String::new());
    let options = kos_rpc::ClientOptions {
        server: Address::Socket(socket.clone()),
        dir: "/mnt".into(),
        source,
        timeout,
    };
    let client = Client::connect(options, timeout).expect("connects");
    let (claim, _) = client.lease_session().expect("a session");
    for nth in 0..LOCKS as u64 {
        assert_eq!(client.set_lock(ROOT, &byte_lock(2 * nth), None), Ok(LockOutcome::Granted));
    }
    Server::stop(server).expect("stop");

    let sessions = Sessions::new(node).expect("sessions");
    let other = sessions.embedded_session();
    assert_eq!(other.restore_lock(ROOT, &byte_lock(0)), Ok(LockOutcome::Granted));
    let server = serve(sessions);
    client.attr(ROOT).expect("reconnects");
    assert_eq!(client.propose(mkdir("a")).map_err(|e| e.kind()), Err(Kind::Fenced));
    assert_eq!(client.suspend_session(), Some(claim.session));
    let is_reported = AtomicBool::new(false);
    client
        .reclaim_locks(&|_, _| None, &|lost| is_reported.store(lost.len() == LOCKS, Ordering::SeqCst))
        .expect("an answer");
    assert!(is_reported.into_inner());
    Server::stop(server).expect("stop");
}

#[test]
fn unnamed_file_of_a_mount_that_an_earlier_leader_fenced_is_retained() {
    let state = tempfile::tempdir().expect("temporary directory");
    let first = node(state.path());
    let sessions = Sessions::new(Arc::clone(&first)).expect("sessions");
    let mount = join(&sessions, None);
    let (session, ino) = (mount.claim().session, create_unnamed(&mount, 1));
    drop((mount, sessions));
    first.propose(Op::FenceSession { session }).expect("fenced");
    first.propose(Op::EndSession { session }).expect("ended");
    Arc::into_inner(first).expect("the only one").close().expect("close");

    let (second, start) = (node(state.path()), Instant::now());
    let sessions = Sessions::new(Arc::clone(&second)).expect("sessions");
    sessions.expire(start + Duration::from_secs(50)).expect("expire");
    assert!(second.attr(ino).is_ok(), "the mount may return");
    sessions.expire(start + SESSION_RETENTION).expect("expire");
    assert!(second.attr(ino).is_err());
}

/// A restarted leader tries to free the files that had no name at its start, even if one has been linked since.
#[test]
fn freeing_a_file_that_has_a_name_does_not_block_garbage_collection() {
    let state = tempfile::tempdir().expect("temporary directory");
    let node = node(state.path());
    let Ok(Reply::Attr(named)) = node.propose(mkdir("named")) else { panic!("cannot create a directory") };
    node.propose(Op::Reap { ino: named.ino }).expect("does nothing");
    // Let the collector begin its next round, which the shutdown then waits for.
    thread::sleep(Duration::from_secs(2));
    node.attr(named.ino).expect("it still exists");
    let closing = thread::spawn(|| Arc::into_inner(node).expect("no other owner").close());
    crate::wait_for("the shutdown", || closing.is_finished());
    closing.join().expect("no panic").expect("closes");
}
