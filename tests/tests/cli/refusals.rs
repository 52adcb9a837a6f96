//! Tests of how `kos` handles invalid usage, directories that do not belong to kosfs, and lost data
//! directories.

use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use kos_tests::{Rng, binary, copy_binary, is_mounted, wait_for};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::test_env::*;

#[test]
fn unusable_mount_point_is_refused_with_its_path() {
    let env = TestEnv::new();
    let mnt = env.mount();
    fs::create_dir(&mnt).expect("mkdir");
    fs::write(mnt.join("theirs"), b"x").expect("write");
    let output = env.kos(&["up"], 1);
    assert!(mentions_path(&output, &mnt) && output.contains("not empty"), "{output}");
    assert_eq!(entries(&mnt), ["theirs"]);
    assert!(!env.state().exists(), "where something is refused nothing is made");
    fs::remove_file(mnt.join("theirs")).expect("remove");

    mount("none", &mnt, "tmpfs", MountFlags::empty(), None).expect("tmpfs");
    let output = env.kos(&["up"], 1);
    let left = TestEnv::mounts(&mnt);
    unmount(&mnt, UnmountFlags::empty()).expect("unmount");
    assert!(mentions_path(&output, &mnt) && output.contains("tmpfs"), "{output}");
    assert_eq!(left, [("tmpfs".to_owned(), "none".to_owned())], "it is still theirs");
    assert!(!env.state().exists());

    fs::remove_dir(&mnt).expect("rmdir");
    fs::write(&mnt, b"a file").expect("write");
    assert!(mentions_path(&env.kos(&["up"], 1), &mnt));
    assert_eq!(fs::read(&mnt).expect("read"), b"a file");
    fs::remove_file(&mnt).expect("remove");
    let deep = mnt.join("mnt");
    assert!(
        mentions_path(&env.kos(&["up", "--mount", &deep.to_string_lossy()], 1), &deep),
        "no directory above"
    );
    assert!(!mnt.exists());
}

#[test]
fn foreign_data_dir_is_refused_and_never_wiped() {
    let env = TestEnv::new();
    fs::create_dir(env.state()).expect("mkdir");
    fs::write(env.state().join("theirs"), b"x").expect("write");
    for args in [&["up"][..], &["down"], &["down", "--wipe"], &["status"], &["sync"]] {
        let output = env.kos(args, 1);
        assert!(mentions_path(&output, &env.state()), "{args:?}: {output}");
        assert_eq!(entries(&env.state()), ["theirs"], "{args:?}");
    }
    assert!(!env.mount().exists());

    // A directory that holds unrelated files must also be refused when it is the second of two data
    // directories.
    let first = env.root.path().join("first");
    let output = env.kos_on(&[&first, &env.state()], &["up"], 1);
    assert!(mentions_path(&output, &env.state()) && !first.exists(), "{output}");
    assert_eq!(entries(&env.state()), ["theirs"]);

    let inside = env.root.path().join("first/mnt");
    env.kos_on(&[&first], &["up", "--mount", &inside.to_string_lossy()], 1);
    env.kos_on(&[&env.mount().join("state")], &["up"], 1);
    assert!(!first.exists() && !env.mount().exists(), "in one another");
}

#[test]
fn a_running_node_keeps_its_mount() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env.write("file", b"data");
    let other = env.root.path().join("other");
    let output = env.kos(&["up", "--mount", &other.to_string_lossy()], 1);
    assert!(mentions_path(&output, &env.mount()) && mentions_path(&output, &other), "{output}");
    let output = env.kos_on(&[&env.root.path().join("second")], &["up"], 1);
    assert!(mentions_path(&output, &env.mount()) && output.contains("another kosfs node"), "{output}");
    assert!(!other.exists() && !env.root.path().join("second").exists());
    env.assert_mounted();
    assert_eq!(env.read("file"), b"data");
    env.kos(&["down"], 0);
}

#[test]
fn usage_errors() {
    let env = TestEnv::new();
    let wrong: [&[&str]; 10] = [
        &["up", "--no-such-option"],
        &["up", "--tier-ram", "much"],
        &["up", "--nodes", "0"],
        &["up", "--nodes", "two"],
        &["up", "a-word"],
        &["down", "--force"],
        &["down", "--mount", "mnt"],
        &["status", "--yaml"],
        &["sync", "now"],
        &["no-such-command"],
    ];
    for args in wrong {
        let output = env.kos(args, 2);
        assert!(output.contains("error"), "{args:?}: {output}");
    }
    env.kos_verbatim(&[], 2);
    env.kos_verbatim(&["status", "--state"], 2);
    for args in [&["--help"][..], &["--version"], &["up", "--help"], &["down", "--help"]] {
        env.kos_verbatim(args, 0);
    }
    assert_eq!(entries(env.root.path()), [""; 0], "nothing was made");
}

#[test]
fn without_root_up_says_what_to_type() {
    let env = TestEnv::new();
    fs::set_permissions(env.root.path(), Permissions::from_mode(0o755)).expect("chmod");
    let kos = env.root.path().join("kos");
    copy_binary("kos", &kos);
    let mut command = Command::new(&kos);
    command.uid(65534).gid(65534).current_dir("/");
    command.arg("up").arg("--state").arg(env.state()).arg("--mount").arg(env.mount());
    let output = expect(command, 1);
    let words = format!("up --state {} --mount {}", env.state().display(), env.mount().display());
    assert!(output.contains("sudo") && mentions_path(&output, &kos) && output.contains(&words), "{output}");
    assert!(!env.state().exists() && !env.mount().exists());
}

/// Runs `kos up` in a mount namespace whose /dev has the basic devices but no /dev/fuse.
#[test]
fn without_dev_fuse_up_says_what_to_type() {
    let env = TestEnv::new();
    let hide = "mount -t tmpfs none /mnt && for node in null zero urandom; do
            touch /mnt/$node && mount --bind /dev/$node /mnt/$node; done &&
        mount --rbind /mnt /dev && exec \"$@\"";
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-c", hide, "sh"]).arg(binary("kos"));
    command.arg("up").arg("--state").arg(env.state()).arg("--mount").arg(env.mount());
    let output = expect(command, 1);
    let typed = ["modprobe fuse", "--device /dev/fuse"];
    assert!(output.contains("/dev/fuse: ") && typed.iter().any(|line| output.contains(line)), "{output}");
    assert!(!env.state().exists() && !env.mount().exists(), "nothing was made: {output}");
    // The same command succeeds when /dev/fuse exists.
    env.kos(&["up"], 0);
    env.kos(&["down", "--wipe"], 0);
}

#[test]
fn wipe_deletes_everything_and_nothing_else() {
    let env = TestEnv::with_data_dirs(&["one", "two"]);
    let sibling = env.root.path().join("beside");
    fs::write(&sibling, b"x").expect("write");
    env.kos(&["up"], 0);
    env.write_synced("file", &Rng::new(6).bytes(LEN));
    let output = env.kos_on(&[&env.data_dirs[0]], &["down", "--wipe"], 0);
    for state in &env.data_dirs {
        assert!(mentions_path(&output, state), "{output}");
        assert_eq!(entries(state), [""; 0], "{}", state.display());
    }
    env.assert_stopped();
    env.kos(&["down", "--wipe"], 0);
    env.kos(&["up"], 0);
    let mem = env.mount().join("mem");
    assert_eq!(with_timeout("list", move || Ok(entries(&mem))), [""; 0]);

    env.kill();
    env.kos(&["down", "--wipe"], 0);
    env.assert_stopped();
    assert!(!is_mounted(&env.ram()) && !env.mount().exists());
    assert!(env.data_dirs.iter().all(|state| entries(state).is_empty()));
    assert!(sibling.exists());
}

#[test]
fn wipe_leaves_a_directory_that_has_become_another_node() {
    let env = TestEnv::with_data_dirs(&["one", "two"]);
    let [one, two] = [0, 1].map(|nth: usize| env.data_dirs[nth].as_path());
    env.kos(&["up"], 0);
    env.kos(&["down"], 0);
    fs::remove_dir_all(two).expect("remove");
    env.kos_on(&[two], &["up"], 0);
    let data = Rng::new(8).bytes(LEN);
    env.write_synced("file", &data);

    let output = env.kos_on(&[one, two], &["down", "--wipe"], 1);
    assert!(mentions_path(&output, two) && output.contains("nothing was wiped"), "{output}");
    let output = env.kos_on(&[one], &["down", "--wipe"], 0);
    assert!(mentions_path(&output, two) && entries(one).is_empty(), "{output}");
    assert!(env.read("file") == data);
    env.kos_on(&[two], &["status"], 0);
    env.kos_on(&[two], &["down", "--wipe"], 0);
    assert!(entries(two).is_empty());
}

#[test]
fn multiple_data_dirs_form_one_node() {
    let env = TestEnv::with_data_dirs(&["one", "two", "three"]);
    let [one, two, three] = [0, 1, 2].map(|nth: usize| env.data_dirs[nth].as_path());
    env.kos(&["up"], 0);
    let data = Rng::new(7).bytes(LEN);
    env.write("file", &data);
    env.kos(&["sync"], 0);
    for state in &env.data_dirs {
        assert!(shard_bytes(state) > 2 << 20, "{}: {}", state.display(), shard_bytes(state));
    }
    let words = cmdline(env.pid().expect("running"));
    let given = words.windows(2).filter(|pair| pair[0] == b"--state").map(|pair| pair[1].clone());
    let expected: Vec<_> = env.data_dirs.iter().map(|state| state.as_os_str().as_bytes().to_vec()).collect();
    assert_eq!(given.collect::<Vec<_>>(), expected, "in order");
    for state in &env.data_dirs {
        env.kos_on(&[state], &["status"], 0);
        env.kos_on(&[state], &["sync"], 0);
    }
    env.kos_on(&[three], &["down"], 0);
    env.assert_stopped();
    let four = env.root.path().join("four");
    let others: [&[&Path]; 3] = [&[one, &four], &[two, one, three], &[three]];
    for states in others {
        let output = env.kos_on(states, &["up"], 1);
        assert!(mentions_path(&output, one), "{states:?}: {output}");
    }
    env.assert_stopped();
    // The first data directory stores the paths of the other two, so the command line may omit or reorder
    // those two.
    let known: [&[&Path]; 4] = [&[one], &[one, two], &[one, three, two], &[one, two, three]];
    for states in known {
        env.kos_on(states, &["up"], 0);
        assert!(env.read("file") == data, "{states:?}");
        assert_eq!(env.health(), Some(0), "{states:?}");
        env.kos(&["down"], 0);
    }
}

#[test]
fn lost_data_dir_degrades_node_without_data_loss() {
    let env = TestEnv::with_data_dirs(&["one", "two", "three"]);
    let lost = env.data_dirs[1].clone();
    env.kos(&["up"], 0);
    let data = Rng::new(8).bytes(LEN);
    env.write("file", &data);
    env.kos(&["down"], 0);
    fs::remove_dir_all(&lost).expect("remove");

    env.kos(&["up"], 0);
    assert!(env.read("file") == data, "two of six shards are decoded around");
    assert_eq!(env.status(4)["health"], "degraded");
    let output = env.kos(&["status"], 4);
    assert!(output.contains("degraded"), "{output}");
    let log = fs::read_to_string(env.state().join("log/fabricd.log")).expect("log");
    let health = env.mount().join("sys/health");
    let health = with_timeout("health", move || fs::read_to_string(health));
    assert!(health.starts_with("degraded"), "{health}");
    assert!(mentions_path(&log, &lost), "the log names it: {log}");
    env.write_synced("more", &data);
    env.kill();
    env.kos(&["up"], 0);
    assert!(env.read("file") == data && env.read("more") == data);
    env.kos(&["down"], 0);

    // Bring the lost directory back empty and create its lock file, as the node's message tells the
    // administrator to do. The node does not use an empty disk until that file exists.
    fs::create_dir_all(lost.join("shards/0")).expect("mkdir");
    File::create(lost.join("shards/0/lock")).expect("touch");
    env.kos(&["up"], 0);
    // Wait for rebalancing to move shards to the empty directory. The node is degraded until then, because
    // the other two directories each hold three of every stripe's six shards.
    wait_for("an even spread", || env.health() == Some(0));
    assert!(env.read("file") == data && env.read("more") == data);
    env.write_synced("third", &data);
    assert!(shard_bytes(&lost) > 2 << 20, "it takes its part again");
    env.kos(&["down"], 0);
}

#[test]
fn data_dir_lost_while_running_causes_no_data_loss() {
    let env = TestEnv::with_data_dirs(&["one", "two", "three"]);
    env.kos(&["up"], 0);
    let data = Rng::new(9).bytes(LEN);
    env.write_synced("file", &data);
    fs::remove_dir_all(&env.data_dirs[2]).expect("remove");
    env.write_synced("more", &data);
    assert!(env.read("file") == data && env.read("more") == data);
    env.kill();
    env.kos(&["up"], 0);
    assert!(env.read("file") == data && env.read("more") == data);
    env.kos(&["status"], 4);
    env.kos(&["down"], 0);
}

/// Flips one bit in the middle of a metadata database's write-ahead log.
pub(crate) fn corrupt_metadata_log(dir: &Path) {
    let tables = fs::read_dir(dir).expect("tables").map(|file| file.expect("file").path());
    let len = |log: &std::path::PathBuf| fs::metadata(log).expect("log").len();
    let log = tables
        .filter(|path| path.extension().is_some_and(|found| found == "log"))
        .max_by_key(len)
        .expect("a log");
    let mut bytes = fs::read(&log).expect("log");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&log, bytes).expect("log");
}

#[test]
fn damaged_metadata_is_refused_until_the_loss_is_accepted() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    for number in 0..100 {
        env.write_synced(&number.to_string(), &[7; 3000]);
    }
    env.kill();
    corrupt_metadata_log(&env.state().join("meta"));
    let output = env.kos(&["up"], 1);
    assert!(
        output.contains("changes that were synced are missing") && output.contains("--accept-loss"),
        "{output}"
    );
    env.kos(&["up", "--accept-loss"], 0);
    assert_eq!(env.read("0"), [7; 3000]);
    env.kos(&["down"], 0);
}

#[test]
fn lost_primary_data_dir_is_not_reinitialized() {
    let env = TestEnv::with_data_dirs(&["one", "two"]);
    let (first, aside) = (env.state(), env.root.path().join("aside"));
    env.kos(&["up"], 0);
    let data = Rng::new(10).bytes(LEN);
    env.write("file", &data);
    env.kos(&["down"], 0);
    // Remove the metadata mirror, as if the directories came from a version without mirrors.
    fs::remove_dir_all(env.data_dirs[1].join("meta")).expect("remove");
    let bytes = shard_bytes(&env.data_dirs[1]);
    fs::rename(&first, &aside).expect("rename");
    let output = env.kos(&["up"], 1);
    assert!(mentions_path(&output, &first), "{output}");
    env.assert_stopped();
    assert!(!env.mount().exists(), "a start that failed leaves no directory");
    assert_eq!(shard_bytes(&env.data_dirs[1]), bytes, "the other shards are untouched");
    fs::remove_dir_all(&first).expect("remove");
    fs::rename(&aside, &first).expect("rename");
    env.kos(&["up"], 0);
    assert!(env.read("file") == data);
    env.kos(&["down"], 0);
}
