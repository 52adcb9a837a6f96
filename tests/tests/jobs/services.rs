//! Tests of services: long-running jobs that accept connections at a fixed address.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kos_tests::{Daemon, Rng, wait_for};

use super::{JobsDir, sh_as};

/// A test server that reads one command per line:
/// - `echo` makes it send back the rest of the stream.
/// - `exit` terminates the server.
/// - Any other command makes it reply with its identity, `<version>-<instance>-<attempt>`.
///
/// The server's health check fails while the file `sick-<version>` or `sick-<identity>` exists in `/kos/mem`.
const PROGRAM: &str = r#"#!/usr/bin/python3 -S
#KOS --port=8000 --health=/ready OPTIONS
import os, shutil, socketserver
own = "VERSION-{KOS_TASK}-{KOS_ATTEMPT}".format(**os.environ)
class Answer(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            if line.startswith(b"GET /ready "):
                while self.rfile.readline().strip(): pass
                is_sick = any(os.path.exists("/kos/mem/sick-" + name) for name in (own, "VERSION"))
                return self.wfile.write(b"HTTP/1.0 %d\r\n\r\n" % (503 if is_sick else 200))
            if line == b"echo\n": return shutil.copyfileobj(self.rfile, self.wfile)
            if line == b"exit\n": os._exit(0)
            self.wfile.write(own.encode())
socketserver.ThreadingTCPServer(("127.0.0.1", int(os.environ["PORT"])), Answer).serve_forever()
"#;
const USER: u32 = 4321;

/// Submits a version of the service `web`. Returns `../<job ID>`, which the `JobsDir` helpers accept as a job
/// name.
fn submit_version(jobs: &JobsDir, uid: u32, version: &str, options: &str) -> String {
    let text = PROGRAM.replace("VERSION", version).replace("OPTIONS", options);
    let submitted = sh_as(uid, &format!("cat > web <<'JOB'\n{text}JOB\n"), &jobs.dir);
    assert!(submitted.status.success(), "{submitted:?}");
    format!("../{}", jobs.status("web", "id"))
}

fn await_why(jobs: &JobsDir, job: &str, expected: &str) {
    wait_for(expected, || jobs.read(job, "why").contains(expected));
}

fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address.trim())?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    Ok(stream)
}

fn final_request(mut stream: &TcpStream, line: &str) -> String {
    stream.write_all(line.as_bytes()).expect("asks");
    stream.shutdown(Shutdown::Write).expect("no more");
    io::read_to_string(stream).expect("an answer")
}

fn responding_instance(address: &str) -> String {
    final_request(&connect(address).expect("connects"), "who\n")
}

/// Waits until exactly the given instances of a service answer at `address`.
///
/// Each check makes many requests, so that it reaches every instance. One request per instance is not enough,
/// because each job agent forwards connections in its own round-robin order.
fn await_instances(address: &str, instances: &[&str]) {
    let responses = || (0..12).map(|_| responding_instance(address)).collect::<BTreeSet<_>>();
    wait_for(&format!("{instances:?}"), || responses().iter().eq(instances));
}

#[test]
fn instances_share_address_and_are_replaced_when_unhealthy() {
    let mut daemon = Daemon::with_agents(2);
    let jobs = JobsDir::of(&daemon);
    let job = submit_version(&jobs, USER, "a", "--copies=3");
    let address = jobs.read(&job, "address");
    assert!(address.starts_with("127.0.0.1:"), "{address}");
    await_why(&jobs, &job, "3 of 3 replicas are healthy");
    assert_eq!(jobs.read(&job, "nodes").lines().count(), 2);
    await_instances(&address, &["a-0-1", "a-1-1", "a-2-1"]);

    // Send each instance more data than the socket buffers hold, in both directions at once.
    let bytes = Rng::new(1).bytes(16 << 20);
    for _ in 0..3 {
        let (stream, mut back) = (connect(&address).expect("connects"), Vec::new());
        thread::scope(|scope| {
            scope.spawn(|| {
                (&stream).write_all(&[b"echo\n", &bytes[..]].concat()).expect("sent");
                stream.shutdown(Shutdown::Write).expect("no more");
            });
            (&stream).read_to_end(&mut back).expect("the echo");
        });
        assert!(back == bytes, "{} bytes came back", back.len());
    }

    let open = connect(&address).expect("connects");
    daemon.crash();
    assert!(final_request(&open, "who\n").starts_with("a-"), "connections outlive the daemon");
    fs::write(daemon.mem().join("sick-a-1-1"), "").expect("write");
    await_instances(&address, &["a-0-1", "a-1-2", "a-2-1"]);
    assert!(jobs.read(&job, "tasks").contains("it stopped passing its health check"));
    assert_eq!(final_request(&connect(&address).expect("connects"), "exit\n"), "");
    wait_for("its end", || jobs.read(&job, "tasks").contains("a service must keep running"));
    await_why(&jobs, &job, "3 of 3 replicas are healthy");

    fs::write(jobs.by_name(&job).join("ctl"), "kill").expect("ctl");
    assert_eq!(jobs.wait(&job), "143\n");
    wait_for("no address", || connect(&address).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused));
    daemon.stop();
}

/// A guard that sets a stop flag on drop, so that background threads also exit when a test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn rolling_update_fails_no_request() {
    let mut daemon = Daemon::with_agents(2);
    let jobs = JobsDir::of(&daemon);
    let old = submit_version(&jobs, USER, "a", "--copies=2");
    let address = jobs.read(&old, "address");
    await_why(&jobs, &old, "2 of 2 replicas are healthy");
    let is_over = AtomicBool::new(false);
    let ask = || {
        let mut responses = BTreeSet::new();
        while !is_over.load(Ordering::SeqCst) {
            responses.insert(responding_instance(&address));
            thread::sleep(Duration::from_millis(10));
        }
        responses
    };
    let responses = thread::scope(|scope| {
        let (asks, ends) = (scope.spawn(ask), StopOnDrop(&is_over));
        fs::write(daemon.mem().join("sick-b"), "").expect("write");
        let broken = submit_version(&jobs, USER, "b", "--copies=2");
        wait_for("the unhealthy instance", || jobs.status(&broken, "tasks_running") == "1");
        await_why(
            &jobs,
            &old,
            &format!("2 of 2 replicas are healthy; job {} is replacing this job", &broken[3..]),
        );
        let of_other = submit_version(&jobs, USER + 1, "other", "");
        assert_ne!(jobs.read(&of_other, "address"), address);

        let mut open = connect(&address).expect("connects");
        open.write_all(b"who\n").and_then(|()| open.read_exact(&mut [0; 5])).expect("an answer");
        let new = submit_version(&jobs, USER, "c", "--copies=2");
        assert_eq!(jobs.read(&new, "address"), address);
        await_why(&jobs, &new, "2 of 2 replicas are healthy");
        await_instances(&address, &["c-0-1", "c-1-1"]);
        assert!(final_request(&open, "who\n").starts_with("a-"), "an old copy stays for its connections");
        for job in [old.as_str(), &broken] {
            assert_eq!(jobs.wait(job), "143\n");
            assert_eq!(jobs.status(job, "reason"), format!("\"replaced by job {}\"", &new[3..]));
        }
        await_why(&jobs, &of_other, "1 of 1 replicas are healthy");
        assert_eq!(responding_instance(&jobs.read(&of_other, "address")), "other-0-1");
        drop(ends);
        asks.join().expect("every request is answered")
    });
    assert!(
        responses.iter().all(|instance| instance.starts_with(['a', 'c'])) && responses.len() > 1,
        "{responses:?}"
    );
    daemon.stop();
}

#[test]
fn old_instances_free_resources_and_return_if_update_is_cancelled() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let cores = thread::available_parallelism().map_or(2, |cores| cores.get().max(2));
    let old = submit_version(&jobs, USER, "a", &format!("--copies=2 --cpus={}", cores / 2));
    let address = jobs.read(&old, "address");
    await_why(&jobs, &old, "2 of 2 replicas are healthy");
    let nowhere = submit_version(&jobs, USER, "b", "--on=node=nowhere");
    await_why(&jobs, &nowhere, "no node has the label node=nowhere");
    // The old instances must keep running, because no node can run the new version. Normally the scheduler
    // stops old instances to make room once a new version has waited for a while. Sleep for longer than that
    // before checking.
    thread::sleep(Duration::from_secs(5));
    await_instances(&address, &["a-0-1", "a-1-1"]);

    fs::write(daemon.mem().join("sick-c"), "").expect("write");
    let broken = submit_version(&jobs, USER, "c", &format!("--cpus={cores}"));
    wait_for("the new version to start", || jobs.status(&broken, "tasks_running") == "1");
    let waits = connect(&address).expect("connects");
    fs::write(jobs.by_name(&broken).join("ctl"), "kill").expect("ctl");
    assert!(final_request(&waits, "who\n").starts_with("a-"), "a connection waits for a healthy copy");
    await_instances(&address, &["a-0-2", "a-1-2"]);
    daemon.stop();
}

#[test]
fn public_address_needs_permission_and_limits_are_configurable() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    // Find a free port and keep it bound on 127.0.0.1, so that other tests do not pick it. The service uses
    // the same port on 127.0.0.2.
    let reserved = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let port = reserved.local_addr().expect("address").port();
    let (public, policy) = (format!("127.0.0.2:{port}"), daemon.mount().join("sched/policy"));
    let refusal = || {
        let submit = format!("printf '#!/bin/sh\\n#KOS --port=1 --listen={public}\\n' | cp /dev/stdin other");
        assert!(!sh_as(USER, &submit, &jobs.dir).status.success());
        jobs.why_rejected("other")
    };
    assert!(refusal().contains("listen_ports"));
    fs::write(&policy, format!("listen_ports = [{port}]")).expect("policy");
    fs::write(daemon.mem().join("sick-a"), "").expect("write");
    let old = submit_version(&jobs, USER, "a", &format!("--listen={public} --drain=1s"));
    assert!(refusal().contains("is used by job"));
    await_why(
        &jobs,
        &old,
        "health check of replica 0: localhost:8000: the answer begins with \"HTTP/1.0 503\"",
    );
    fs::remove_file(daemon.mem().join("sick-a")).expect("remove");
    let mut open = connect(&public).expect("connects");
    open.write_all(b"who\n").and_then(|()| open.read_exact(&mut [0; 5])).expect("an answer");
    submit_version(&jobs, USER, "b", &format!("--listen={public}"));
    assert_eq!(jobs.wait(&old), "143\n", "the open connection delays the update only for the drain time");
    assert_eq!(responding_instance(&public), "b-0-1");
    fs::write(&policy, "listen_ports = []").expect("policy");
    wait_for("the port to close", || connect(&public).is_err());
    fs::write(jobs.dir.join("slow"), "command = 'sleep 600'\nport = 1\nstartup = '1s'").expect("submit");
    wait_for("the startup limit", || jobs.read("slow", "tasks").contains("within its startup time"));
    daemon.stop();
}

#[test]
fn busy_server_on_ipv6_loopback_stays_healthy_until_its_timeout() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    let bind = if has_ipv6 { "('::1', 80), family=socket.AF_INET6" } else { "('127.0.0.1', 80)" };
    // The server handles one connection at a time, so a silent client keeps it busy.
    let program = format!(
        "import socket\nserver = socket.create_server({bind})\nwhile True:\n  \
        with server.accept()[0] as client: client.recv(999); client.send(b'HTTP/1.0 200')\n"
    );
    // With a timeout of 10 s, the replica is stopped while a further check is overdue.
    let clients = [("default", ""), ("strict", "--health_timeout=10s")].map(|(name, options)| {
        let script = format!("#!/usr/bin/python3 -S\n#KOS --port=80 --health=/ {options}\n{program}");
        fs::write(jobs.dir.join(name), script).expect("submit");
        await_why(&jobs, name, "1 of 1 replicas are healthy");
        connect(&jobs.read(name, "address")).expect("connects")
    });
    wait_for("the stop", || jobs.read("strict", "tasks").contains("it stopped passing its health check"));
    let tasks = jobs.read("strict", "tasks");
    assert!(tasks.contains("no answer within 10 s"), "{tasks}");
    await_why(&jobs, "default", "1 of 1 replicas are healthy\nhealth check of replica 0: no answer yet");
    assert_eq!(final_request(&clients[0], "done"), "HTTP/1.0 200");
    daemon.stop();
}

#[test]
fn replicas_spread_out_when_a_node_becomes_available() {
    let mut daemon = Daemon::with_agents(2);
    let jobs = JobsDir::of(&daemon);
    fs::write(jobs.dir.join("blocker"), "#!/bin/sh\nsleep 600\n").expect("submit");
    await_why(&jobs, "blocker", "it runs on");
    let job = submit_version(&jobs, USER, "a", "--copies=2 --apart=blocker");
    await_why(&jobs, &job, "2 of 2 replicas are healthy");
    assert_eq!(jobs.read(&job, "nodes").lines().count(), 1);
    fs::write(jobs.by_name("blocker").join("ctl"), "kill").expect("ctl");
    wait_for("a replica on each node", || jobs.read(&job, "nodes").lines().count() == 2);
    await_instances(&jobs.read(&job, "address"), &["a-0-1", "a-1-2"]);
    daemon.stop();
}
