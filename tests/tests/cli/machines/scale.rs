//! Tests that failover time, idle CPU time and the time per operation do not grow with the number of files.

use std::process::Command;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use kos_rpc::{Address, Client, ClientOptions, LeaseHandler, LeaseLink};
use kos_tests::wait_for;
use kos_types::lease::{Epoch, LeaseOffer, ToClient, ToLeader};
use kos_types::limits::GROUP_MAX;
use kos_types::{
    Cred, DeferredCreate, Fabric as _, FileKind, Ino, Op, ROOT, Reply, SessionId, SetAttr, Time,
};

use super::{Machine, join_args, lan};

/// The maximum number of files in a directory.
const DIR_FILES_MAX: u64 = 1000;
/// How long background work, such as a resync, may continue after the load has ended.
const SETTLE_TIME: Duration = Duration::from_mins(30);
const IDLE_SAMPLE: Duration = Duration::from_secs(5);

/// Gives the first file of each directory a stripe. The argument is the number of directories.
const ADD_STRIPES: &str = "
import pathlib, sys
for directory in range(int(sys.argv[1])):
    pathlib.Path(f'/kos/mem/{directory}/0').write_bytes(b'x' * 200_000)
";
/// Prints the median time, in milliseconds, to read a random file and to create and delete one next to it.
/// Each directory is used once, because a second visit would profit from the mount's caches.
/// The arguments are the number of directories and the number of files in each.
const OPERATE: &str = "
import pathlib, random, statistics, sys, time
dirs, files = map(int, sys.argv[1:])
times = []
for directory in random.sample(range(dirs), min(dirs, 500)):
    old = pathlib.Path(f'/kos/mem/{directory}/{random.randrange(files)}')
    began = time.monotonic()
    assert old.read_bytes().startswith(b'x' * 100)
    old.with_name('new').write_bytes(b'y')
    old.with_name('new').unlink()
    times.append(time.monotonic() - began)
print(statistics.median(times) * 1000)
";

/// Boots a machine whose data directory is on a disk image, because the metadata may not fit in memory.
fn boot_with_disk() -> Machine {
    let (machine, image) = (Machine::boot(), tempfile::NamedTempFile::new_in("/var/tmp").expect("an image"));
    image.as_file().set_len(32 << 30).expect("grows");
    // The kernel postpones the detaching of the loop device until the machine has unmounted it.
    let script = r#"mkfs.ext4 -q "$1" && disk=$(losetup --find --show "$1") && trap 'losetup -d "$disk"' EXIT &&
        nsenter --target "$2" --mount --root --wdns=/ mount -o discard,noinit_itable "$disk" /var/lib"#;
    let mut command = Command::new("sh");
    command.args(["-c", script, "sh"]).arg(image.path()).arg(machine.namespace_holder.id().to_string());
    assert!(command.status().expect("sh").success());
    machine
}

/// The lease handler of a client that takes no leases. It passes on the messages that the client must send.
struct NoLeases(mpsc::Sender<ToLeader>);

impl LeaseHandler for NoLeases {
    fn has_session(&self) -> bool {
        true
    }
    fn connected(&self, _: SessionId, _: u64) -> bool {
        self.0.send(ToLeader::Hello { sent: 0, held: Vec::new() }).is_ok()
    }
    fn received(&self, _: SessionId, _: Epoch, message: ToClient) {
        // The node asks for a flush before each backup and snapshot.
        if let ToClient::Flush { id } | ToClient::Recall { id, .. } = message {
            self.0.send(ToLeader::Ack { recall: id, seq: 0 }).expect("the receiver outlives the link");
        }
    }
    fn offered(&self, _: LeaseOffer) {}
    fn disconnected(&self) {}
    fn leaderless(&self) {}
}

/// Renews a client's session until `is_done` returns true. The node would otherwise fence the client.
fn renew_session(client: &Arc<Client>, is_done: impl Fn() -> bool) {
    let (sender, outgoing) = mpsc::channel();
    let link = LeaseLink::new(Arc::clone(client));
    let (claim, _) = client.lease_session().expect("a session");
    link.start(Arc::new(NoLeases(sender))).expect("starts");
    let send = |message| link.send(claim.session, Epoch(claim.epoch), message);
    send(outgoing.recv_timeout(SETTLE_TIME).expect("connects"));
    let began = Instant::now();
    while !is_done() {
        thread::sleep(Duration::from_millis(200));
        outgoing.try_iter().for_each(send);
        send(ToLeader::Renew { sent: began.elapsed().as_micros().try_into().expect("a time") });
    }
}

/// Fills a standalone node with files of 100 bytes. Batches over its socket are several times as fast as a mount.
fn populate(machine: &Machine, dirs: u64, dir_files: u64) {
    let socket = machine.root().join("var/lib/kosfs/kos.sock");
    let (dir, source) = ("/none".to_owned(), "test".to_owned());
    let options = ClientOptions { server: Address::Socket(socket), dir, source, timeout: SETTLE_TIME };
    let client = Arc::new(Client::connect(options, Duration::ZERO).expect("connects"));
    let apply = |ops: Vec<Op>| -> Vec<Ino> {
        client
            .propose_all(ops)
            .into_iter()
            .map(|reply| reply.and_then(Reply::into_attr).expect("a change").ino)
            .collect()
    };
    let (owner, name) = (Cred { uid: 0, gid: 0 }, |number: u64| number.to_string().into_bytes());
    let mkdir = |number| {
        let (name, kind) = (name(number), FileKind::Dir);
        Op::Create {
            parent: ROOT,
            name,
            kind,
            mode: 0o700,
            umask: 0,
            cred: owner,
            rdev: 0,
            target: Vec::new(),
        }
    };
    let create = |parent, number, ino| {
        let (name, time) = (name(number), Time::default());
        Op::CreateDeferred(DeferredCreate {
            parent,
            name,
            ino,
            mode: 0o644,
            owner,
            time,
            repeats: None,
            is_dir: false,
        })
    };
    let write = |ino| Op::Commit {
        ino,
        stripes: Vec::new(),
        holes: Vec::new(),
        extents: Vec::new(),
        inline: vec![(0, vec![b'x'; 100])],
        size_min: 100,
        mtime: None,
        may_exceed_quota: false,
    };
    let fill = || {
        let parents: Vec<_> = (0..dirs).flat_map(|number| apply(vec![mkdir(number)])).collect();
        // Only deferred creates can be batched, and they bring their own inode numbers. Every change except an
        // ordinary create leaves one number unused, so after this `chmod` the numbers that follow `last` are free.
        let last = *parents.last().expect("a directory");
        apply(vec![Op::SetAttr { ino: last, set: SetAttr { mode: Some(0o755), ..SetAttr::default() } }]);
        let files = parents.iter().flat_map(|&parent| (0..dir_files).map(move |number| (parent, number)));
        let mut ops = files
            .zip((last.0 + 1..).map(Ino))
            .flat_map(|((parent, number), ino)| [create(parent, number, ino), write(ino)])
            .peekable();
        while ops.peek().is_some() {
            apply(ops.by_ref().take(GROUP_MAX).collect());
        }
    };
    thread::scope(|scope| {
        let writer = scope.spawn(fill);
        renew_session(&client, || writer.is_finished());
    });
    client.leave().expect("leaves");
    machine.expect(&["python3", "-c", ADD_STRIPES, &dirs.to_string()]);
}

/// Returns the leader and a follower, once the cluster can survive the leader's failure.
fn settled(machines: &[Machine]) -> (&Machine, &Machine) {
    let began = Instant::now();
    loop {
        let status = machines[0].status();
        let (leaders, followers): (Vec<_>, Vec<_>) = machines.iter().partition(|machine| machine.is_leader());
        if let [leader] = leaders[..]
            && status["health"] == "ok"
            && status["leader_may_fail"] == true
            && leader.replicas_in_sync() == machines.len()
        {
            return (leader, followers[0]);
        }
        assert!(began.elapsed() < SETTLE_TIME, "{status}");
        thread::sleep(Duration::from_secs(1));
    }
}

/// Measures the CPU use of all the machines' processes, in percent of one core.
fn cpu_percent(machines: &[Machine]) -> f64 {
    let processes: Vec<_> = machines.iter().flat_map(Machine::processes).collect();
    // The user and system times in `/proc/PID/stat` count hundredths of a second.
    let ticks = |stat: String| {
        let fields = stat.rsplit_once(") ").expect("a name").1.split(' ');
        fields.skip(11).take(2).map(|time| time.parse::<f64>().expect("a time")).sum::<f64>()
    };
    let total = || {
        processes
            .iter()
            .filter_map(|pid| fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok())
            .map(ticks)
            .sum::<f64>()
    };
    let before = total();
    thread::sleep(IDLE_SAMPLE);
    (total() - before) / IDLE_SAMPLE.as_secs_f64()
}

/// Kills the leader, and returns the seconds until a follower can create a file again.
fn failover_secs(machines: &[Machine]) -> f64 {
    let (leader, follower) = settled(machines);
    let began = Instant::now();
    leader.reboot();
    wait_for("the failover", || follower.run(&["mktemp", "-p", "/kos/mem"]).0 == Some(0));
    let secs = began.elapsed().as_secs_f64();
    leader.kos(&["up", "--tier-ram", "64M"]);
    secs
}

/// Compares a filesystem of `KOS_FILES` files with one of a tenth of that number.
#[test]
#[ignore = "long: part of make soak"]
fn costs_stay_flat_with_ten_times_the_files() {
    let files: u64 =
        env::var("KOS_FILES").map_or(10_000, |text| text.parse().expect("KOS_FILES is a number"));
    assert!(files >= 100, "KOS_FILES must be at least 100");
    let dir_files = (files / 100).min(DIR_FILES_MAX);
    let measure = |to: u64, idle_max: f64| {
        let machines: Vec<_> = (0..3).map(|_| boot_with_disk()).collect();
        machines[0].kos(&["up", "--tier-ram", "64M"]);
        let began = Instant::now();
        populate(&machines[0], to, dir_files);
        println!("{} files: written in {:.0?}", to * dir_files, began.elapsed());
        let (_switch, began) = (lan(&machines), Instant::now());
        for other in &machines[1..] {
            let output = machines[0].kos(&["init"]);
            other.kos(&[&join_args(&output)[..], &["--tier-ram", "64M"]].concat());
            while machines[0].replicas_in_sync() < 2 {
                assert!(began.elapsed() < SETTLE_TIME, "{}", machines[0].status());
                thread::sleep(Duration::from_secs(1));
            }
        }
        settled(&machines);
        println!("{} files: the cluster formed in {:.0?}", to * dir_files, began.elapsed());
        // Background work that follows the joins would inflate the baseline, so take the quietest sample.
        let mut idle = (0..12).map(|_| cpu_percent(&machines)).fold(f64::MAX, f64::min);
        let began = Instant::now();
        while idle > idle_max {
            assert!(began.elapsed() < SETTLE_TIME, "the idle cluster uses {idle}% of a core");
            idle = cpu_percent(&machines);
        }
        // An election can need a second round, so take the better of two failovers.
        let failover = failover_secs(&machines).min(failover_secs(&machines));
        // Measure after the failovers, so that both sizes start with a new leader and its empty caches.
        let output =
            settled(&machines).1.expect(&["python3", "-c", OPERATE, &to.to_string(), &dir_files.to_string()]);
        let operation: f64 = output.trim().parse().expect("a time");
        println!(
            "{} files: idle {idle:.1}% CPU, {operation:.2} ms per operation, failover {failover:.1} s",
            to * dir_files
        );
        (idle, operation, failover)
    };
    let dirs = files / dir_files;
    let (idle, operation, failover) = measure(dirs / 10, f64::MAX);
    let (_, large_operation, large_failover) = measure(dirs, 1.5 * idle + 2.0);
    assert!(large_operation < 2.0 * operation && large_failover < failover + 2.0);
}
