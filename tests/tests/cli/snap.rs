//! `kos snap send` and `receive`, between two nodes.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use kos_tests::{Rng, binary, copy_binary, seed};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, getxattr, removexattr, setxattr};

use crate::extremes::{sh, started};
use crate::restore::{describe_tree, populate};
use crate::test_env::{LEN, TestEnv, expect};

/// A source node, and a directory on a second node that receives the source's snapshots.
struct SnapshotTransfer {
    source: TestEnv,
    _destination: TestEnv,
    target_dir: PathBuf,
}

impl SnapshotTransfer {
    fn start() -> Self {
        let (source, destination) = (TestEnv::new(), TestEnv::new());
        source.kos(&["up"], 0);
        destination.kos(&["up"], 0);
        Self { source, target_dir: destination.mem("copy"), _destination: destination }
    }

    /// Runs a bash command in the source's test directory and asserts its exit code. `$COPY` is the
    /// destination directory.
    fn sh(&self, line: &str, code: i32) -> String {
        let mut command = Command::new("bash");
        let line = format!("export KOS_MOUNT=mnt; kos() {{ \"$KOS\" \"$@\"; }}; {line}");
        command.args(["-o", "pipefail", "-ec", &line]).current_dir(self.source.root.path());
        command.env("KOS", binary("kos")).env("COPY", &self.target_dir);
        expect(command, code)
    }

    fn snapshot(&self, name: &str) -> PathBuf {
        self.source.mount().join("snap").join(name)
    }

    /// Takes a snapshot and sends it to the file `stream`. Returns the stream's length in bytes.
    fn send(&self, name: &str, more: &str) -> u64 {
        fs::create_dir(self.snapshot(name)).expect("takes a snapshot");
        self.sh(&format!("kos snap send {name} {more} > stream"), 0);
        self.len("stream")
    }

    fn len(&self, name: &str) -> u64 {
        fs::metadata(self.source.root.path().join(name)).expect("a stream").len()
    }

    /// Simulates an interrupted transfer by giving the receiver only the start of the stream. `bytes` is the
    /// length of that part. Returns the command that the receiver prints for resuming the transfer.
    fn receive_truncated(&self, bytes: u64) -> String {
        let output = self.sh(&format!("head -c {bytes} stream > part; kos snap receive $COPY < part"), 1);
        output.trim_end().split_once("to resume, run: ").unwrap_or_else(|| panic!("{output}")).1.to_owned()
    }

    fn assert_received(&self, name: &str) {
        assert_eq!(describe_tree(&self.target_dir), describe_tree(&self.snapshot(name)));
    }
}

fn attribute(path: &Path, name: &str) -> String {
    let mut value = [0; 32];
    let len = getxattr(path, name, &mut value).expect("an attribute");
    String::from_utf8_lossy(&value[..len]).into_owned()
}

fn set(path: &Path, name: &str, value: &str) {
    setxattr(path, name, value.as_bytes(), XattrFlags::empty()).expect("an attribute");
}

fn open(path: &Path) -> File {
    File::options().write(true).open(path).expect("open")
}

#[test]
fn full_and_incremental_sends_reproduce_the_snapshot() {
    let transfer = SnapshotTransfer::start();
    let (mem, copy) = (transfer.source.mem("files"), transfer.target_dir.join("files"));
    let seals = |names: [&str; 2]| names.map(|name| attribute(&copy.join(name), "user.kos.seal"));
    let blocks = |dir: &Path| fs::metadata(dir.join("sparse")).expect("stat").blocks();
    populate(&mem);
    fs::write(mem.join("deep/model"), Rng::new(51).bytes(LEN)).expect("write");
    set(&mem.join("large"), "user.kos.seal", "1");
    set(&mem.join("deep"), "user.kos.compress", "none");
    transfer.sh("setfacl -d -m u:4321:rwx mnt/mem/files; mknod mnt/mem/files/null c 1 3", 0);
    assert!(transfer.send("one", "") < 2 * LEN as u64 + (1 << 20), "holes do not travel");
    transfer.sh("kos snap send one | kos snap receive $COPY", 0);
    transfer.assert_received("one");
    assert_eq!((seals(["large", "text"]), blocks(&copy)), (["1", "0"].map(String::from), blocks(&mem)));
    assert_eq!(attribute(&copy.join("deep"), "user.kos.compress"), "none");
    assert_eq!(fs::metadata(copy.join("null")).expect("stat").rdev(), rustix::fs::makedev(1, 3));

    // Modify a sealed (immutable) file by unsealing it temporarily, and keep its size and mtime. The next
    // send must still detect the change.
    let (large, time) = (mem.join("large"), fs::metadata(mem.join("large")).and_then(|was| was.modified()));
    removexattr(&large, "user.kos.seal").expect("unseals");
    let changed = open(&large);
    changed.write_all_at(b"other", 5 << 20).and_then(|()| changed.set_modified(time?)).expect("write");
    drop(changed);
    set(&large, "user.kos.seal", "1");
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(open(&mem.join("sparse")), punch, 20 << 20, 64 << 10).expect("a hole");
    removexattr(mem.join("text"), "user.note").expect("removes");
    fs::rename(mem.join("deep"), mem.join("moved")).expect("rename");
    fs::hard_link(mem.join("moved/model"), mem.join("deep")).expect("link");
    fs::remove_file(mem.join("fifo")).expect("unlink");
    // Create a file without the ACL that it would inherit from its directory.
    transfer.sh("echo new > mnt/mem/files/new; setfacl -b mnt/mem/files/new", 0);
    let len = transfer.send("two", "--since one");
    assert!(len < 20_000, "{len} bytes");
    transfer.sh("kos snap receive $COPY < stream", 0);
    transfer.assert_received("two");
    assert_eq!((seals(["large", "new"]), blocks(&copy)), (["1", "0"].map(String::from), blocks(&mem)));
    assert!(
        transfer
            .sh("kos snap send two | kos snap receive $COPY", 0)
            .contains("already contains the snapshot two")
    );

    // A file that was modified at the destination makes the receive fail.
    open(&mem.join("text")).write_all_at(b"here", 9).expect("write");
    open(&copy.join("text")).write_all_at(b"there", 300_000).expect("write");
    transfer.send("three", "--since two");
    let output = transfer.sh("kos snap receive $COPY < stream", 1);
    assert!(output.contains("files/text: the file was modified at the destination"), "{output}");
    transfer.sh("cat mnt/snap/two/files/text > $COPY/files/text; kos snap receive $COPY < stream", 0);
    transfer.assert_received("three");

    for (line, why) in [
        ("kos snap send four", "no snapshot four; run `kos snap list`"),
        ("kos snap send ..", "no snapshot .."),
        ("kos snap send one --mount /etc", "/etc is not a full kosfs mount"),
        ("kos snap send one --resume 999:0", "--resume position belongs to another stream"),
        (
            "kos snap send one | kos snap receive $COPY",
            "contains the snapshot three; run: kos snap send one --since three",
        ),
        (
            "kos snap send one | kos snap receive $COPY/files",
            "is not empty and has never received a snapshot",
        ),
        ("kos snap receive $COPY/../new < stream", "does not have two; send that snapshot first"),
        ("kos snap send one --resume 2:0 | kos snap receive $COPY/../new", "omit --resume"),
        ("kos snap receive $COPY < /etc/passwd", "not a stream from `kos snap send`"),
        ("flock $COPY $KOS snap receive $COPY < stream", "another `kos snap receive` is using"),
    ] {
        let output = transfer.sh(line, 1);
        assert!(output.contains(why), "{line}: {output}");
    }
    transfer.assert_received("three");
}

#[test]
fn resumed_send_skips_data_already_received() {
    let transfer = SnapshotTransfer::start();
    populate(&transfer.source.mem("files"));
    let len = transfer.send("one", "");
    let line = transfer.receive_truncated(len / 2);
    assert!(transfer.sh("kos snap receive $COPY < /dev/null", 1).contains(&line), "it is said again");
    transfer.sh(&format!("{line} > rest; cp rest damaged"), 0);
    let rest = transfer.len("rest");
    assert!(rest < len / 2 + (1 << 20) + 4096, "{rest} of {len} bytes");
    let damaged = open(&transfer.source.root.path().join("damaged"));
    damaged.write_all_at(b"some other bytes", rest / 2).expect("damage");
    let output = transfer.sh("kos snap receive $COPY < damaged", 1);
    assert!(
        output.contains("the stream is damaged; to resume, run: ") && !output.contains(&line),
        "{output}"
    );
    transfer.sh("kos snap receive $COPY < rest", 0);
    transfer.assert_received("one");
}

/// Attempts one random change under `top`. Names come from a small set, so that changes often affect the same
/// paths.
fn change(top: &Path, rng: &mut Rng) -> std::io::Result<()> {
    let mut path = || (0..=rng.below(3)).fold(top.to_owned(), |path, _| path.join(rng.below(4).to_string()));
    let (one, other) = (path(), path());
    let write = |path| File::options().write(true).create(true).truncate(false).open(path);
    match rng.below(12) {
        0..3 => fs::create_dir_all(one),
        3..5 => write(one)?.write_all_at(&rng.bytes(9000), rng.below(200_000)),
        5 => write(one)?.set_len(rng.below(200_000)),
        6..8 => fs::rename(one, other),
        8 => fs::hard_link(one, other),
        9 => symlink("/nowhere/at/all", one),
        10 => fs::set_permissions(one, fs::Permissions::from_mode(rng.below(0o10000) as u32)),
        _ => fs::remove_file(&one).or_else(|_| fs::remove_dir_all(&one)),
    }
}

#[test]
fn random_changes_survive_random_interruptions() {
    let (transfer, mut rng) = (SnapshotTransfer::start(), Rng::new(seed()));
    let (top, mut done) = (transfer.source.mem(""), 0);
    for round in 0..8 {
        done += (0..60).filter(|_| change(&top, &mut rng).is_ok()).count();
        let since = if round == 0 { String::new() } else { format!("--since {}", round - 1) };
        let len = transfer.send(&round.to_string(), &since);
        // Choose two offsets at which to cut off the stream. Skip the first 200 bytes, which contain its
        // header.
        let [early, late] = [(); 2].map(|()| 200 + rng.below(len - 200));
        transfer.receive_truncated(early.min(late));
        // Save the attribute in which the receiver records its progress. Writing this old value back later
        // simulates a receiver that was killed before it could record its latest changes.
        let mut mark = [0; 1024];
        let noted = getxattr(&transfer.target_dir, "user.kosfs.received", &mut mark).expect("how far it is");
        let line = transfer.receive_truncated(early.max(late));
        let stream = fs::read(transfer.source.root.path().join("stream")).expect("the stream");
        if checkpoints(&stream, early) == checkpoints(&stream, late) {
            setxattr(&transfer.target_dir, "user.kosfs.received", &mark[..noted], XattrFlags::empty())
                .expect("sets");
            transfer.sh("kos snap receive $COPY < stream", 0);
        } else {
            transfer.sh(&format!("{line} | kos snap receive $COPY"), 0);
        }
        transfer.assert_received(&round.to_string());
    }
    assert!(done > 40, "only {done} changes were possible");
}

/// Counts the checkpoint messages in the first part of a snapshot stream. `bytes` is the length of that part.
/// An interrupted transfer never resumes from before the last checkpoint that the receiver has passed.
fn checkpoints(stream: &[u8], bytes: u64) -> usize {
    const CHECKPOINT: u8 = 2;
    let (mut at, mut count) = (1 + stream.iter().position(|byte| *byte == b'\n').expect("a line"), 0);
    loop {
        let len = |at: usize| u32::from_le_bytes(stream[at..at + 4].try_into().expect("a length")) as usize;
        let (message, end) = (&stream[at + 8..at + 8 + len(at)], at + 8 + len(at) + len(at + 4) + 32);
        if end as u64 > bytes {
            return count;
        }
        // Count the message if it is a checkpoint: a step number (a varint of one or two bytes) followed by
        // the byte `CHECKPOINT`.
        count += usize::from(matches!(message, [0..128, CHECKPOINT] | [128..=255, 0..128, CHECKPOINT]));
        at = end;
    }
}

#[test]
fn unprivileged_user_receives_read_only_files() {
    let transfer = SnapshotTransfer::start();
    let root = transfer.source.root.path();
    copy_binary("kos", &root.join("kos"));
    fs::set_permissions(root, fs::Permissions::from_mode(0o755)).expect("chmod");
    let own = transfer.source.mem("own");
    let files = "mkdir -p mnt/mem/closed/in; echo one > mnt/mem/closed/in/file; chmod -R a-w mnt/mem/closed";
    transfer.sh(&format!("{files}; chmod u+s mnt/mem/closed/in/file"), 0);
    transfer.send("one", "");
    transfer.sh("mv stream first; cd mnt/mem/closed; echo two >> in/file; mv in out", 0);
    transfer.send("two", "--since one");
    fs::create_dir(&own).and_then(|()| chown(&own, Some(65534), Some(65534))).expect("mkdir");
    let receive = "setpriv --reuid=65534 --regid=65534 --clear-groups ./kos snap receive mnt/mem/own";
    transfer.sh(&format!("{receive} < first; {receive} < stream"), 0);
    let output =
        transfer.sh("cd mnt/mem/own; stat -c '%n %a %u' closed closed/* closed/*/*; cat closed/*/*", 0);
    assert_eq!(output, "closed 555 65534\nclosed/out 555 65534\nclosed/out/file 444 65534\none\ntwo\n");
}

#[test]
fn send_after_restore_has_only_the_files_that_were_cloned() {
    let transfer = SnapshotTransfer::start();
    let fill = "head -c 2M /dev/urandom > large; echo good > small";
    transfer.sh(&format!("mkdir -p mnt/mem/work/project; cd mnt/mem/work/project; {fill}"), 0);
    transfer.send("one", "");
    transfer.sh("kos snap receive $COPY < stream; echo bad > mnt/mem/work/project/small", 0);
    // The quota has no room for a clone of the large file, so that file keeps its inode.
    transfer.sh("kos quota mnt/mem/work --bytes 3M; kos restore mnt/mem/work/project --from one", 0);
    let len = transfer.send("two", "--since one");
    assert!(len < 20_000, "{len} bytes");
    transfer.sh("kos snap receive $COPY < stream", 0);
    transfer.assert_received("two");

    transfer.sh("kos quota mnt/mem/work --remove; kos restore mnt/mem/work/project --from one", 0);
    let len = transfer.send("three", "--since two");
    assert!(len < (2 << 20) + 20_000, "{len} bytes");
    transfer.sh("kos snap receive $COPY < stream", 0);
    transfer.assert_received("three");
}

#[test]
fn encrypted_stream_needs_its_key_and_can_be_resumed() {
    let transfer = SnapshotTransfer::start();
    populate(&transfer.source.mem("files"));
    transfer.sh("echo top-secret > mnt/mem/top-secret; for key in a b wrong; do age-keygen -o $key; done", 0);
    transfer.send("one", "--encrypt-to $(age-keygen -y a) --encrypt-to $(age-keygen -y b)");
    transfer.sh("grep -q top-secret stream", 1);
    transfer.sh("kos snap send one > plain; grep -q top-secret plain; age -d -i b stream | cmp - plain", 0);
    for (line, why) in [
        ("kos snap receive $COPY < stream", "it is encrypted"),
        ("kos snap receive $COPY --identity wrong < stream", "no identity matched"),
        ("kos snap receive $COPY --identity a < plain", "cannot read the standard input"),
        ("kos snap send one --encrypt-to nobody >> nothing", "cannot encrypt"),
        ("PATH=/nowhere kos snap send one --encrypt-to nobody >> nothing", "the package `age`"),
        ("kos snap send one --encrypt-to $(age-keygen -y a) > /dev/full", "cannot write the stream"),
    ] {
        let output = transfer.sh(line, 1);
        assert!(output.contains(why), "{line}: {output}");
    }
    assert!(!transfer.target_dir.exists() && transfer.len("nothing") == 0);
    let output = transfer.sh("head -c 4M stream | kos snap receive $COPY --identity a", 1);
    let resume = output.trim_end().split_once("to resume, run: ").expect("advice").1;
    let resume = resume.replace("RECIPIENT", "$(age-keygen -y a)");
    transfer.sh(&format!("{resume} | kos snap receive $COPY --identity a"), 0);
    transfer.assert_received("one");
    assert!(transfer.sh("cat stream | kos snap receive $COPY --identity a", 0).contains("already contains"));
}

#[test]
fn recoding_the_rest_of_an_overwritten_extent_keeps_the_snapshot_on_disk() {
    let script = "mkdir narrow memory
        kos set narrow durability=disk ec=2+1; kos set memory durability=memory ec=4+2
        head -c 3M /dev/urandom > narrow/file; kos snap create before
        printf x | dd of=narrow/file bs=1 seek=1000000 conv=notrunc,fsync status=none
        mv narrow/file memory; sync memory/file";
    let env = started();
    sh(&env, script, 0);
    env.kos(&["sync"], 0);
    env.kos(&["check"], 0);
}
