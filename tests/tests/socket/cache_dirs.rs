//! Tests cache directories, which evict their least recently used files, through one or more mounts.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::UNIX_EPOCH;

use kos_tests::second_mount::{SecondMount, run};
use kos_tests::{Daemon, Rng, binary, seed, wait_for};
use kos_view::status::StatusFields;
use rustix::fs::{XattrFlags, getxattr, setxattr, statvfs};
use rustix::mount::{UnmountFlags, unmount};

const CACHE: &str = "user.kos.cache";
const BLOCK: u64 = 160 << 10;

/// Creates the cache directory `mem/cache`, or changes its limits.
fn set_cache(daemon: &Daemon, limits: &str) -> PathBuf {
    let dir = daemon.mem().join("cache");
    fs::create_dir_all(&dir).expect("mkdir");
    setxattr(&dir, CACHE, limits.as_bytes(), XattrFlags::empty()).expect("setxattr");
    dir
}

/// Returns a column of `sys/caches` for the directory `mem/cache`.
fn status(daemon: &Daemon, column: &str) -> u64 {
    let table = fs::read_to_string(daemon.mount().join("sys/caches")).expect("sys/caches");
    StatusFields::rows(&table).find(|row| row.display("path") == "/mem/cache").expect("a row").count(column)
}

fn contents(key: u64) -> Vec<u8> {
    Rng::new(key).bytes(4096).repeat(BLOCK as usize / 4096)
}

/// Adds the cache entry `key`: writes its contents to a temporary file, and renames that file to `key`.
fn store(dir: &Path, key: u64) {
    let temporary = dir.join(format!("{key}.tmp"));
    let mut file = File::create(&temporary).expect("create");
    file.write_all(&contents(key)).and_then(|()| file.sync_all()).expect("write");
    fs::rename(&temporary, dir.join(key.to_string())).expect("rename");
}

/// Reads the cache entry `key` and verifies its contents. Returns false if the entry does not exist.
fn load(dir: &Path, key: u64) -> bool {
    match fs::read(dir.join(key.to_string())) {
        Err(e) if e.kind() == ErrorKind::NotFound => return false,
        found => assert!(found.expect("read") == contents(key), "block {key} has wrong contents"),
    }
    true
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("readdir");
    let mut names: Vec<_> =
        entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn model_of_two_mounts_keeps_hot_files_within_the_limit() {
    const CAPACITY: u64 = 60;
    let (daemon, seed) = (Daemon::with_ram(64 << 20), seed());
    let cache = set_cache(&daemon, &format!("bytes={}", CAPACITY * BLOCK));
    let mounts = [(); 2].map(|()| SecondMount::mount(&daemon));
    let dirs = mounts.each_ref().map(|mount| mount.mem().join("cache"));
    store(&daemon.mem(), 0);
    let hot = 0..CAPACITY / 10;
    hot.clone().for_each(|key| store(&cache, key));
    let end = hot.end + 5 * CAPACITY;
    for first in (hot.end..end).step_by(12) {
        let work = |mount: u64| {
            let (dir, mut rng) = (&dirs[mount as usize], Rng::new(seed + first + mount));
            for key in (first + mount..first + 12).step_by(2) {
                store(dir, key);
                if key % 4 < 2 {
                    load(dir, key - rng.below(key.min(CAPACITY)));
                }
                assert!(status(&daemon, "bytes") <= CAPACITY * BLOCK);
            }
        };
        thread::scope(|scope| {
            scope.spawn(|| work(1));
            work(0);
        });
        // Read the `hot` entries on both mounts, and wait until the leader has counted these opens, so that
        // it treats the entries as recently used. Up to six of the counted opens may be late reports of the
        // random reads above. Read each entry three times to make up for that.
        let before = status(&daemon, "opens");
        for dir in [&dirs[0], &dirs[1], &dirs[0]] {
            assert!(hot.clone().all(|key| load(dir, key)), "a hot block was evicted");
        }
        wait_for("the opens to be reported", || status(&daemon, "opens") >= before + 3 * hot.end);
    }
    wait_for("each block to be present or counted", || {
        names(&cache).len() as u64 + status(&daemon, "evicted_limit") == end
    });
    let present = names(&cache);
    assert!(present.len() as u64 >= CAPACITY / 2, "only {present:?} are left");
    for name in (0..end).map(|key| key.to_string()).filter(|name| !present.contains(name)) {
        assert!(dirs.iter().all(|dir| !dir.join(&name).exists()), "a mount still shows {name}");
    }
    assert!(load(&daemon.mem(), 0));
    let inode = cache.metadata().expect("stat").ino();
    assert!(
        daemon.metric(&format!("kos_cache_evictions_total{{inode=\"{inode}\",reason=\"limit\"}}"))
            >= 4 * CAPACITY
    );
}

#[test]
fn writes_and_creates_wait_for_room() {
    let daemon = Daemon::with_ram(64 << 20);
    let cache = set_cache(&daemon, &format!("bytes={}", 5 * BLOCK / 2));
    (0..10).for_each(|key| fs::write(cache.join(key.to_string()), contents(key)).expect("a buffered write"));
    assert!(load(&cache, 9) && !load(&cache, 0));
    let second = SecondMount::mount(&daemon);
    let dir = second.mem().join("cache");
    (10..20).for_each(|key| store(&dir, key));
    set_cache(&daemon, "inodes=4");
    (20..40).for_each(|key| store(&dir, key));
    assert!(load(&cache, 39) && names(&cache).len() <= 3);
}

#[test]
fn idle_files_go_unless_written_or_immutable_and_readers_continue() {
    let daemon = Daemon::with_ram(64 << 20);
    let (cache, second) = (set_cache(&daemon, "idle=1h"), SecondMount::mount(&daemon));
    let dir = second.mem().join("cache");
    (0..3).for_each(|key| store(&dir, key));
    let mut writer = File::options().append(true).open(dir.join("0")).expect("open");
    setxattr(dir.join("1"), "trusted.kos.flags", b"i", XattrFlags::empty()).expect("chattr");
    fs::hard_link(dir.join("2"), dir.join("link")).expect("link");
    let mut reader = File::open(dir.join("2")).expect("open");
    set_cache(&daemon, "idle=1s");
    wait_for("an idle file to go", || status(&daemon, "evicted_idle") > 0);
    let mut read = Vec::new();
    reader.read_to_end(&mut read).expect("read");
    assert!(read == contents(2));

    set_cache(&daemon, &format!("bytes={BLOCK}"));
    assert_eq!(writer.write_all(b"more").expect_err("nothing can go").kind(), ErrorKind::QuotaExceeded);
    assert_eq!(names(&dir), ["0", "1"]);
    drop(writer);
    wait_for("the closed file to go", || names(&cache) == ["1"]);
}

#[test]
fn order_survives_a_restart_and_lost_files_are_removed() {
    let mut daemon = Daemon::with_ram(64 << 20);
    let dir = set_cache(&daemon, "idle=1h").join("a/b");
    fs::create_dir_all(&dir).expect("mkdir");
    (0..10).for_each(|key| store(&dir, key));
    File::open(dir.join("0")).and_then(|file| file.set_modified(UNIX_EPOCH)).expect("utimes");
    daemon.stop();
    daemon.spawn();
    set_cache(&daemon, &format!("bytes={}", 5 * BLOCK));
    wait_for("the cache to shrink", || status(&daemon, "evicted_limit") == 6);
    assert_eq!(names(&dir), ["0", "7", "8", "9"]);

    set_cache(&daemon, "idle=1h");
    store(&dir, 10);
    daemon.kill();
    unmount(daemon.ram(), UnmountFlags::DETACH).expect("discard the memory tier");
    daemon.spawn();
    assert!(!load(&dir, 10));
    wait_for("the lost file to go", || status(&daemon, "evicted_lost") == 1);
    assert_eq!(names(&dir), ["0", "7", "8", "9"]);
    assert_eq!(daemon.metric("kos_stripes_lost"), 0);
}

/// Fills a temporary directory with the entries `keys`, in a subdirectory, and then tries to rename it to `name`.
fn unpack(cache: &Path, name: &str, keys: std::ops::Range<u64>) -> std::io::Result<()> {
    let temporary = cache.join(format!(".tmp-{name}"));
    fs::create_dir_all(temporary.join("lib"))?;
    fs::write(temporary.join("empty"), "")?;
    keys.for_each(|key| store(&temporary.join("lib"), key));
    fs::create_dir_all(cache.join("archive"))?;
    fs::rename(temporary, cache.join("archive").join(name))
}

#[test]
fn moved_tree_is_evicted_whole_by_its_last_use() {
    let mut daemon = Daemon::with_ram(64 << 20);
    let cache = set_cache(&daemon, "idle=1h");
    let archive = cache.join("archive");
    // A tree has more files than one batch of evictions.
    for name in ["used", "written", "old"] {
        unpack(&cache, name, 0..70).expect("unpacks");
    }
    File::open(archive.join("used/lib/9")).and_then(|file| file.set_modified(UNIX_EPOCH)).expect("utimes");
    daemon.stop();
    daemon.spawn();
    let second = SecondMount::mount(&daemon);
    let old = second.mem().join("cache/archive/old");
    let writer = File::options().append(true).open(archive.join("written/lib/0")).expect("open");
    set_cache(&daemon, &format!("bytes={}", 200 * BLOCK));
    wait_for("a tree to go", || {
        let has_all_files = (0..70).all(|key| old.join(format!("lib/{key}")).exists());
        assert!(has_all_files || !old.exists(), "an incomplete tree has kept its name");
        names(&archive) == ["used", "written"]
    });
    assert!(!old.exists());
    assert_eq!(["used", "written"].map(|name| names(&archive.join(name).join("lib")).len()), [70, 70]);
    drop(writer);

    // A tree that does not fit loses files before its rename, and must not appear as complete.
    set_cache(&daemon, &format!("bytes={}", 5 * BLOCK));
    assert_eq!(unpack(&cache, "large", 0..10).expect_err("is incomplete").kind(), ErrorKind::QuotaExceeded);
    wait_for("the other trees to go", || names(&archive).is_empty());
}

#[test]
fn full_pool_shrinks_the_largest_cache_and_df_counts_it_as_free() {
    let daemon = Daemon::on_disk(256 << 20);
    let free = || statvfs(daemon.mem()).map(|space| space.f_bavail * space.f_frsize).expect("statvfs");
    let (cache, small, capacity) = (set_cache(&daemon, "idle=1h"), daemon.mem().join("small"), free());
    fs::create_dir(&small).expect("mkdir");
    setxattr(&small, CACHE, b"idle=1h", XattrFlags::empty()).expect("setxattr");
    store(&small, 0);
    let data = Rng::new(1).bytes(4 << 20);
    let write = |path: PathBuf| {
        File::create(path)
            .and_then(|mut file| file.write_all(&data).and_then(|()| file.sync_all()))
            .expect("write")
    };
    (0..70).for_each(|number| write(cache.join(number.to_string())));
    wait_for("df to count the cache as free", || free() > capacity * 3 / 4);
    (0..capacity / 3 / data.len() as u64).for_each(|number| write(daemon.mem().join(number.to_string())));
    assert!(status(&daemon, "evicted_pool") > 0 && cache.join("69").exists() && load(&small, 0));
}

#[test]
fn files_leave_a_cache_only_as_copies_and_never_in_snapshots() {
    let daemon = Daemon::with_ram(64 << 20);
    let (cache, mem) = (set_cache(&daemon, "idle=1h"), daemon.mem());
    (0..2).for_each(|key| store(&cache, key));
    assert_eq!(
        fs::rename(cache.join("0"), mem.join("0")).expect_err("rename").kind(),
        ErrorKind::CrossesDevices
    );
    assert_eq!(run(Command::new("mv").arg(cache.join("0")).arg(&mem)), (Some(0), String::new()));
    let snapshot = daemon.mount().join("snap/first");
    fs::create_dir(&snapshot).expect("a snapshot");
    assert!(load(&snapshot, 0) && !load(&snapshot.join("cache"), 1));
    assert_eq!(getxattr(snapshot.join("cache"), CACHE, &mut [0; 64]), Ok("idle=1h".len()));

    let script = r#"set -o pipefail; "$0" snap send first | "$0" snap receive "$KOS_MOUNT/mem/received""#;
    let (code, output) =
        run(Command::new("bash").args(["-c", script]).arg(binary("kos")).env("KOS_MOUNT", daemon.mount()));
    assert_eq!(code, Some(0), "{output}");
    assert!(load(&mem.join("received"), 0) && names(&mem.join("received/cache")).is_empty());
    assert_eq!(getxattr(mem.join("received/cache"), CACHE, &mut [0; 64]), Err(rustix::io::Errno::NODATA));
}

#[test]
fn only_the_owner_makes_a_directory_a_cache() {
    let daemon = Daemon::start();
    let dir = daemon.mem().join("shared");
    fs::create_dir(&dir)
        .and_then(|()| fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)))
        .expect("mkdir");
    std::os::unix::fs::chown(&dir, Some(4321), None).expect("chown");
    let set_as = |uid| run(Command::new("setfattr").args(["-n", CACHE, "-v", "idle=1h"]).arg(&dir).uid(uid));
    assert!(set_as(4322).1.contains("not permitted"));
    assert_eq!(set_as(4321), (Some(0), String::new()));
}
