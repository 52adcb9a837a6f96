//! `kos snap send` and `receive`, between two nodes.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use kos_tests::{Rng, binary, copy_binary, seed};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, getxattr, removexattr, setxattr};

use crate::back::{fill, tree};
use crate::place::{LEN, Place, expect};

/// A source node, and a directory on a second node that receives the source's snapshots.
struct Sites {
    here: Place,
    _there: Place,
    copy: PathBuf,
}

impl Sites {
    fn start() -> Self {
        let (here, there) = (Place::new(), Place::new());
        here.expect(&["up"], 0);
        there.expect(&["up"], 0);
        Self { here, copy: there.mem("copy"), _there: there }
    }

    /// Runs a bash command in the source's test directory and asserts its exit code. `$COPY` is the
    /// destination directory.
    fn sh(&self, line: &str, code: i32) -> String {
        let mut command = Command::new("bash");
        let line = format!("export KOS_MOUNT=mnt; kos() {{ \"$KOS\" \"$@\"; }}; {line}");
        command.args(["-o", "pipefail", "-ec", &line]).current_dir(self.here.root.path());
        command.env("KOS", binary("kos")).env("COPY", &self.copy);
        expect(command, code)
    }

    fn snapshot(&self, name: &str) -> PathBuf {
        self.here.mount().join("snap").join(name)
    }

    /// Takes a snapshot and sends it to the file `stream`. Returns the stream's length in bytes.
    fn send(&self, name: &str, more: &str) -> u64 {
        fs::create_dir(self.snapshot(name)).expect("takes a snapshot");
        self.sh(&format!("kos snap send {name} {more} > stream"), 0);
        self.len("stream")
    }

    fn len(&self, name: &str) -> u64 {
        fs::metadata(self.here.root.path().join(name)).expect("a stream").len()
    }

    /// Receives only the first `bytes` of the stream. Returns the resume command that the receiver prints.
    fn break_off(&self, bytes: u64) -> String {
        let said = self.sh(&format!("head -c {bytes} stream > part; kos snap receive $COPY < part"), 1);
        said.trim_end().split_once("to resume, run: ").unwrap_or_else(|| panic!("{said}")).1.to_owned()
    }

    fn has(&self, name: &str) {
        assert_eq!(tree(&self.copy), tree(&self.snapshot(name)));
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
fn all_arrives_as_it_was_and_then_only_what_has_changed() {
    let sites = Sites::start();
    let (mem, copy) = (sites.here.mem("files"), sites.copy.join("files"));
    let seals = |names: [&str; 2]| names.map(|name| attribute(&copy.join(name), "user.kos.seal"));
    let blocks = |dir: &Path| fs::metadata(dir.join("sparse")).expect("stat").blocks();
    fill(&mem);
    fs::write(mem.join("deep/model"), Rng::new(51).bytes(LEN)).expect("write");
    set(&mem.join("large"), "user.kos.seal", "1");
    set(&mem.join("deep"), "user.kos.compress", "none");
    sites.sh("setfacl -d -m u:4321:rwx mnt/mem/files; mknod mnt/mem/files/null c 1 3", 0);
    assert!(sites.send("one", "") < 2 * LEN as u64 + (1 << 20), "holes do not travel");
    sites.sh("kos snap send one | kos snap receive $COPY", 0);
    sites.has("one");
    assert_eq!((seals(["large", "text"]), blocks(&copy)), (["1", "0"].map(String::from), blocks(&mem)));
    assert_eq!(attribute(&copy.join("deep"), "user.kos.compress"), "none");
    assert_eq!(fs::metadata(copy.join("null")).expect("stat").rdev(), rustix::fs::makedev(1, 3));

    // Modify a sealed file but preserve its size, mtime and seal. The change must still be detected.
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
    sites.sh("echo new > mnt/mem/files/new; setfacl -b mnt/mem/files/new", 0);
    let len = sites.send("two", "--since one");
    assert!(len < 20_000, "{len} bytes");
    sites.sh("kos snap receive $COPY < stream", 0);
    sites.has("two");
    assert_eq!((seals(["large", "new"]), blocks(&copy)), (["1", "0"].map(String::from), blocks(&mem)));
    assert!(
        sites
            .sh("kos snap send two | kos snap receive $COPY", 0)
            .contains("already contains the snapshot two")
    );

    // A file that was modified at the destination makes the receive fail.
    open(&mem.join("text")).write_all_at(b"here", 9).expect("write");
    open(&copy.join("text")).write_all_at(b"there", 300_000).expect("write");
    sites.send("three", "--since two");
    let said = sites.sh("kos snap receive $COPY < stream", 1);
    assert!(said.contains("files/text: the file was modified at the destination"), "{said}");
    sites.sh("cat mnt/snap/two/files/text > $COPY/files/text; kos snap receive $COPY < stream", 0);
    sites.has("three");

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
        let said = sites.sh(line, 1);
        assert!(said.contains(why), "{line}: {said}");
    }
    sites.has("three");
}

#[test]
fn what_came_before_a_break_or_damage_is_not_sent_again() {
    let sites = Sites::start();
    fill(&sites.here.mem("files"));
    let len = sites.send("one", "");
    let line = sites.break_off(len / 2);
    assert!(sites.sh("kos snap receive $COPY < /dev/null", 1).contains(&line), "it is said again");
    sites.sh(&format!("{line} > rest; cp rest damaged"), 0);
    let rest = sites.len("rest");
    assert!(rest < len / 2 + (1 << 20) + 4096, "{rest} of {len} bytes");
    let damaged = open(&sites.here.root.path().join("damaged"));
    damaged.write_all_at(b"some other bytes", rest / 2).expect("damage");
    let said = sites.sh("kos snap receive $COPY < damaged", 1);
    assert!(said.contains("the stream is damaged; to resume, run: ") && !said.contains(&line), "{said}");
    sites.sh("kos snap receive $COPY < rest", 0);
    sites.has("one");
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
fn any_changes_arrive_through_any_breaks() {
    let (sites, mut rng) = (Sites::start(), Rng::new(seed()));
    let (top, mut done) = (sites.here.mem(""), 0);
    for round in 0..8 {
        done += (0..60).filter(|_| change(&top, &mut rng).is_ok()).count();
        let since = if round == 0 { String::new() } else { format!("--since {}", round - 1) };
        let len = sites.send(&round.to_string(), &since);
        // Choose two interruption points after the stream's header.
        let [early, late] = [(); 2].map(|()| 200 + rng.below(len - 200));
        sites.break_off(early.min(late));
        // Save the progress marker. Restoring it below simulates a receiver that was killed after applying
        // more than it recorded.
        let mut mark = [0; 1024];
        let noted = getxattr(&sites.copy, "user.kosfs.received", &mut mark).expect("how far it is");
        let line = sites.break_off(early.max(late));
        let stream = fs::read(sites.here.root.path().join("stream")).expect("the stream");
        if turns(&stream, early) == turns(&stream, late) {
            setxattr(&sites.copy, "user.kosfs.received", &mark[..noted], XattrFlags::empty()).expect("sets");
            sites.sh("kos snap receive $COPY < stream", 0);
        } else {
            sites.sh(&format!("{line} | kos snap receive $COPY"), 0);
        }
        sites.has(&round.to_string());
    }
    assert!(done > 40, "only {done} changes were possible");
}

/// Counts the mandatory checkpoints in the first `bytes` of a stream. A receiver never resumes from before a
/// checkpoint that it has passed.
fn turns(stream: &[u8], bytes: u64) -> usize {
    const TURN: u8 = 2;
    let (mut at, mut turns) = (1 + stream.iter().position(|byte| *byte == b'\n').expect("a line"), 0);
    loop {
        let len = |at: usize| u32::from_le_bytes(stream[at..at + 4].try_into().expect("a length")) as usize;
        let (message, end) = (&stream[at + 8..at + 8 + len(at)], at + 8 + len(at) + len(at + 4) + 32);
        if end as u64 > bytes {
            return turns;
        }
        // A checkpoint message consists of only a varint step number and the message kind.
        turns += usize::from(matches!(message, [0..128, TURN] | [128..=255, 0..128, TURN]));
        at = end;
    }
}

#[test]
fn a_user_receives_what_is_closed_to_himself() {
    let sites = Sites::start();
    let root = sites.here.root.path();
    copy_binary("kos", &root.join("kos"));
    fs::set_permissions(root, fs::Permissions::from_mode(0o755)).expect("chmod");
    let own = sites.here.mem("own");
    let files = "mkdir -p mnt/mem/closed/in; echo one > mnt/mem/closed/in/file; chmod -R a-w mnt/mem/closed";
    sites.sh(&format!("{files}; chmod u+s mnt/mem/closed/in/file"), 0);
    sites.send("one", "");
    sites.sh("mv stream first; cd mnt/mem/closed; echo two >> in/file; mv in out", 0);
    sites.send("two", "--since one");
    fs::create_dir(&own).and_then(|()| chown(&own, Some(65534), Some(65534))).expect("mkdir");
    let receive = "setpriv --reuid=65534 --regid=65534 --clear-groups ./kos snap receive mnt/mem/own";
    sites.sh(&format!("{receive} < first; {receive} < stream"), 0);
    let said = sites.sh("cd mnt/mem/own; stat -c '%n %a %u' closed closed/* closed/*/*; cat closed/*/*", 0);
    assert_eq!(said, "closed 555 65534\nclosed/out 555 65534\nclosed/out/file 444 65534\none\ntwo\n");
}
