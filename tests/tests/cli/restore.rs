//! Tests of recovering files: `kos restore` from snapshots, and `kos rescue` from the data directories of a
//! node that no longer starts.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kos_tests::{Rng, repository, wait_for};
use rustix::fs::{XattrFlags, getxattr, listxattr, setxattr};
use rustix::mount::{UnmountFlags, unmount};

use crate::cluster::LocalCluster;
use crate::test_env::*;

/// Describes the attributes and contents of everything under `top`, for comparing trees. Omits kosfs's own
/// extended attributes.
pub(crate) fn describe_tree(top: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![top.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("lists") {
            let path = entry.expect("entry").path();
            let stat = fs::symlink_metadata(&path).expect("stat");
            let (mut contents, mut attributes) = (String::new(), String::new());
            if stat.is_file() {
                contents = format!(
                    "{:x?}",
                    fs::read(&path)
                        .expect("reads")
                        .iter()
                        .fold(7_u64, |sum, byte| { sum.wrapping_mul(0x0100_0000_01b3) ^ u64::from(*byte) })
                );
            } else if stat.is_symlink() {
                contents = fs::read_link(&path).expect("a link").display().to_string();
            }
            if !stat.is_symlink() {
                let (mut names, mut value) = ([0_u8; 4096], [0_u8; 4096]);
                let len = listxattr(&path, &mut names).expect("lists");
                let names = String::from_utf8_lossy(&names[..len]).into_owned();
                for name in names.split_terminator('\0').filter(|name| !name.contains(".kos.")) {
                    let len = getxattr(&path, name, &mut value).expect("an attribute");
                    attributes += &format!("{name}={:?} ", &value[..len]);
                }
            }
            let links = if stat.is_dir() { 0 } else { stat.nlink() };
            let what = format!(
                "{:o} {}:{} {links} {} {}.{:09} {contents} {attributes}",
                stat.mode(),
                stat.uid(),
                stat.gid(),
                if stat.is_file() { stat.len() } else { 0 },
                stat.mtime(),
                stat.mtime_nsec()
            );
            found.insert(path.strip_prefix(top).expect("below").to_owned(), what);
            if stat.is_dir() {
                dirs.push(path);
            }
        }
    }
    found
}

/// Populates `dir` with files of many kinds: large, compressible, sparse, linked, a FIFO, and files with ACLs
/// or extended attributes.
pub(crate) fn populate(dir: &Path) {
    fs::create_dir_all(dir.join("deep/er")).expect("mkdir");
    fs::write(dir.join("large"), Rng::new(31).bytes(LEN)).expect("write");
    fs::write(dir.join("text"), "the same line again and again\n".repeat(20_000)).expect("write");
    fs::write(dir.join("deep/small"), "a few words").expect("write");
    fs::hard_link(dir.join("deep/small"), dir.join("deep/er/same")).expect("link");
    symlink("../small", dir.join("deep/er/link")).expect("symlink");
    let sparse = fs::File::create(dir.join("sparse")).expect("create");
    sparse.set_len(50 << 20).expect("truncate");
    std::os::unix::fs::FileExt::write_all_at(&sparse, &[7; 70_000], 20 << 20).expect("write");
    chown(dir.join("text"), Some(1234), Some(5678)).expect("chown");
    fs::set_permissions(dir.join("text"), Permissions::from_mode(0o4751)).expect("chmod");
    setxattr(dir.join("text"), "user.note", b"mine", XattrFlags::empty()).expect("attribute");
    let list = Command::new("setfacl").args(["-m", "u:4321:r"]).arg(dir.join("deep/small")).status();
    assert!(list.expect("setfacl").success());
    let fifo = Command::new("mkfifo").arg(dir.join("fifo")).status();
    assert!(
        fifo.expect("mkfifo").success()
            && fs::metadata(dir.join("fifo")).expect("stat").file_type().is_fifo()
    );
    fs::set_permissions(dir.join("deep"), Permissions::from_mode(0o2750)).expect("chmod");
}

fn bytes_written(env: &TestEnv) -> u64 {
    let metrics = fs::read_to_string(env.mount().join("sys/metrics")).expect("metrics");
    let line = metrics.lines().find_map(|line| line.strip_prefix("kos_bytes_written_total "));
    line.expect("a count").parse().expect("a number")
}

#[test]
fn restore_from_snapshot_preserves_contents_and_attributes() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let project = env.mem("project");
    populate(&project);
    let word = |path: &Path| path.to_str().expect("text").to_owned();
    let (whole, text) = (word(&project), word(&project.join("text")));
    let sealed = word(&project.join("large"));
    env.kos_verbatim(&["seal", &sealed], 0);
    fs::create_dir(env.mount().join("snap/monday")).expect("takes a snapshot");
    let before = describe_tree(&project);
    fs::write(&text, "by mistake").expect("write");
    fs::create_dir(env.mount().join("snap/tuesday")).expect("takes a snapshot");

    let output = env.kos_verbatim(&["history", &text], 0);
    let lines: Vec<_> = output.lines().collect();
    assert!(lines.len() == 3 && lines[1].starts_with("-  ") && lines[2].starts_with("monday  "), "{output}");
    assert!(lines[1].ends_with("  10") && lines[2].ends_with("  600000"), "{output}");
    let output = env.kos_verbatim(&["restore", &text, "--from", "monday"], 0);
    assert!(output.contains("project/text.before-restore"), "{output}");
    assert_eq!(fs::read(format!("{text}.before-restore")).expect("what was there"), b"by mistake");
    fs::remove_file(format!("{text}.before-restore")).expect("unlink");

    env.kos_verbatim(&["unseal", &sealed], 0);
    fs::remove_dir_all(&project).expect("rm -rf");
    let output = env.kos_verbatim(&["history", &text], 0);
    assert!(
        output.lines().count() == 3 && output.contains("\ntuesday  ") && output.contains("\nmonday  "),
        "{output}"
    );
    let output = env.kos_verbatim(&["restore", &text, "--from", "monday"], 1);
    assert!(
        output.contains(&format!("the directory {whole} does not exist; restore or create it first")),
        "{output}"
    );
    let bytes = bytes_written(&env);
    env.kos_verbatim(&["restore", &whole, "--from", "monday"], 0);
    assert_eq!(describe_tree(&project), before);
    assert!(bytes_written(&env) - bytes < 1 << 20, "the bytes are shared");
    let mut seal = [0; 8];
    assert_eq!(
        getxattr(&sealed, "user.kos.seal", &mut seal).map(|len| seal[..len].to_vec()),
        Ok(b"1".to_vec())
    );
    env.kos_verbatim(&["unseal", &sealed], 0);

    // Restoring all of `mem` brings back the deleted files and keeps files created since the snapshot.
    fs::remove_dir_all(&project).expect("rm -rf");
    fs::write(env.mem("new"), "stays").expect("write");
    let output = env.kos_verbatim(&["restore", &word(&env.mount().join("mem")), "--from", "monday"], 0);
    assert!(output.starts_with("1 files and directories"), "{output}");
    assert_eq!(
        (describe_tree(&project), fs::read(env.mem("new")).expect("reads")),
        (before, b"stays".to_vec())
    );

    for (args, why) in [
        (vec!["restore", &*text, "--from", "friday"], "it does not exist; run `kos history"),
        (vec!["history", &*word(&env.mem("never"))], "no snapshot contains"),
        (vec!["history", "/etc/passwd"], "only mem, home, jobs and kernels in a full kosfs mount"),
    ] {
        let output = env.kos_verbatim(&args, 1);
        assert!(output.contains(why), "{output}");
    }
    env.kos(&["down"], 0);
}

#[test]
fn restore_fits_a_quota_and_completes_directories_with_their_hard_links() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let (work, project) = (env.mem("work"), env.mem("work/project"));
    let sh = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&work);
        expect(command, 0)
    };
    let word = |path: &Path| path.to_str().expect("text").to_owned();
    fs::create_dir(&work).expect("mkdir");
    setxattr(&work, "trusted.kos.quota", b"bytes=10M", XattrFlags::empty()).expect("a quota");
    sh("mkdir -p project/env; cd project; for n in 1 2 3 4 5 env/6; do head -c 1M /dev/urandom >$n; done
        ln 2 env/2; ln 3 ../3; : >env/.lock; echo pinned >env/uv.lock");
    env.kos_verbatim(&["seal", "-r", &word(&project.join("env"))], 0);
    sh("true >>project/env/.lock; ! true >>project/env/uv.lock");
    fs::create_dir(env.mount().join("snap/then")).expect("takes a snapshot");
    let before = describe_tree(&project);
    for spoiled in ["1", "4"] {
        // Change the file's contents but keep its size and mtime. The restore must still notice the change.
        sh(&format!("f=project/{spoiled}; touch -r $f time; echo spoiled 1<>$f; touch -r time $f"));
        env.kos_verbatim(&["restore", &word(&project)], 0);
        sh(&format!("cd project.changed-before-restore; grep -q spoiled {spoiled}; test ! -e 5"));
        sh("rm -r project.changed-before-restore");
        assert_eq!(describe_tree(&project), before);
    }
    sh("rm -r project/env project/3 3; echo newer >project/1");
    env.kos_verbatim(&["restore", &word(&env.mount().join("mem"))], 0);
    sh("cd project; test 2 -ef env/2; test 3 -ef ../3; test -s env/6; grep -q newer 1");
    env.kos(&["down"], 0);
}

#[test]
fn restore_keeps_policies_and_shares_no_file_with_the_replaced_version() {
    let env = crate::other_users::shared_node();
    let script = r#"ann 'mkdir -p project/fast; cd project; echo old >notes; echo 1 >fast/file
            kos set fast durability=memory; kos set fast/file compress=none; chmod 444 fast/file; chmod 555 fast'
        kos snap create then >/dev/null
        ann 'kos restore project >/dev/null; echo new >project.before-restore/notes; cat project/notes
            getfattr --only-values -n system.kos.settings project/fast project/fast/file
            stat -c %a project project/fast project/fast/file'"#;
    let expected = "old\nuser.kos.durability\nuser.kos.compress\n755\n555\n444\n";
    assert_eq!(crate::other_users::with_users(&env, &format!("umask 022; {script}"), 0), expected);
}

#[test]
fn restore_takes_no_file_of_another_user() {
    let env = crate::other_users::shared_node();
    let script = r"ann 'mkdir -m 775 team; echo a | tee team/a > a'; bob 'echo b | tee team/b > b'
        kos snap create then > /dev/null; ann 'rm a team/a'; bob 'rm b'
        ann '! kos restore team; kos restore team --to copy; kos restore .' > $OUTSIDE/said 2>&1
        grep -q 'team/b belongs to user 4322' $OUTSIDE/said; grep -q 'skipped 1 missing' $OUTSIDE/said
        find . -type f -printf '%P:%U\n' | sort | xargs";
    let expected = "a:4321 copy/a:4321 copy/b:4321 team/a:4321 team/b:4322\n";
    assert_eq!(crate::other_users::with_users(&env, script, 0), expected);
}

#[test]
fn restore_reports_no_success_that_leaves_the_damage() {
    let env = crate::other_users::shared_node();
    let script = r"mkdir -m 755 homes; install -d -o 4321 homes/ann; cd homes/ann
        ann 'mkdir -p real odd/fixed; ln -s real link; echo good | tee file real/file odd/fixed/file > odd/closed
            chmod 0 odd/closed; chmod 555 odd/fixed'
        kos snap create monday > /dev/null; ann 'echo bad > file'; kos snap create tuesday > /dev/null
        ann 'rm real/file; kos restore file 2>&1 | grep -o -- --from; kos restore link/ 2>&1 | grep -o ann/real
            kos restore odd 2>&1 | grep -o cp.failed; kos restore $PWD | grep -o only.the.files; cat real/file; ls -A | xargs'";
    let expected = "--from\nann/real\ncp failed\nonly the files\ngood\nfile link odd real\n";
    assert_eq!(crate::other_users::with_users(&env, script, 0), expected);
}

#[test]
fn restore_replaces_a_lost_file_whose_times_are_unchanged() {
    let env = TestEnv::new();
    env.kos(&["up", "--tier-ram", "64M"], 0);
    let (dir, data) = (env.mem("data"), Rng::new(34).bytes(1 << 20));
    fs::create_dir(&dir).expect("mkdir");
    env.write_synced("data/file", &data);
    fs::write(env.mount().join("sys/snapshots"), "daily 2\n").expect("schedules snapshots");
    wait_for("a snapshot", || !entries(&env.mount().join("snap")).is_empty());

    // Compaction moves the live file into memory, and leaves the snapshot's stripe on disk.
    let layout = || {
        let mut value = [0; 1024];
        let len = getxattr(dir.join("file"), "user.kos.layout", &mut value).expect("a layout");
        value[..len].to_vec()
    };
    let on_disk = layout();
    setxattr(&dir, "user.kos.durability", b"memory", XattrFlags::empty()).expect("sets the class");
    let nodes = env.mount().join("nodes");
    fs::write(nodes.join(&entries(&nodes)[0]).join("ctl"), "compact\n").expect("starts a compaction");
    wait_for("the compaction", || layout() != on_disk);
    env.kos(&["sync"], 0);
    crate::mount_point::lose_power(&env);
    unmount(env.ram(), UnmountFlags::DETACH).expect("discards the memory tier");
    env.kos(&["up", "--tier-ram", "64M"], 0);
    assert!(fs::read(dir.join("file")).is_err(), "the live file is lost");

    env.kos_verbatim(&["restore", dir.to_str().expect("text")], 0);
    assert!(env.read("data/file") == data);
    env.kos(&["down"], 0);
}

/// Lists everything under `top` with its size, mtime and ctime, to detect modifications. Reads do not affect
/// the result.
fn modification_listing(top: &Path) -> Vec<String> {
    let out =
        Command::new("find").arg(top).args(["-printf", "%P %s %T@ %C@ %m %n\n"]).output().expect("find");
    let mut lines: Vec<_> = String::from_utf8(out.stdout).expect("text").lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

pub(crate) fn rescue(env: &TestEnv, states: &[&Path], to: &Path, more: &[&str], code: i32) -> String {
    let mut command = env.command();
    command.arg("rescue").args(states).arg("--to").arg(to).args(more);
    expect(command, code)
}

#[test]
fn rescue_recovers_files_after_losing_two_nodes() {
    let cluster = LocalCluster::start(&["6"]);
    let env = &cluster.0;
    let files = env.mem("files");
    populate(&files);
    fs::create_dir(env.mount().join("snap/then")).expect("takes a snapshot");
    let then = describe_tree(&files);
    fs::write(files.join("later"), Rng::new(32).bytes(3 << 20)).expect("write");
    let before = describe_tree(&files);
    let (state, to) = (env.state(), env.root.path().join("out"));
    assert!(rescue(env, &[&state], &to, &[], 1).contains("a node is running in"));
    env.kos(&["down"], 0);

    let aside = env.root.path().join("burnt");
    fs::create_dir(&aside).expect("mkdir");
    for node in ["3", "5"] {
        fs::rename(state.join("nodes").join(node), aside.join(node)).expect("rename");
    }
    let untouched = modification_listing(&state);
    let output = rescue(env, &[&state], &to, &[], 0);
    assert!(output.contains("0 damaged, 0 lost"), "{output}");
    assert_eq!(describe_tree(&to.join("mem/files")), before);
    assert_eq!(modification_listing(&state), untouched);

    // Simulate an interrupted `kos rescue`. A second run must resume without copying finished files again.
    let (kept, gone) = (to.join("mem/files/large"), to.join("mem/files/later"));
    let inode = fs::metadata(&kept).expect("stat").ino();
    fs::remove_file(&gone).expect("unlink");
    fs::write(to.join("mem/files/.kos-rescue-part"), "half").expect("write");
    rescue(env, &[&state], &to, &[], 0);
    assert_eq!(
        (describe_tree(&to.join("mem/files")), fs::metadata(&kept).expect("stat").ino()),
        (before.clone(), inode)
    );
    let old = env.root.path().join("old");
    rescue(env, &[&state], &old, &["--snapshot", "then"], 0);
    assert_eq!(describe_tree(&old.join("mem/files")), then);

    // Lose a third node, one more than the erasure code tolerates.
    fs::rename(state.join("nodes/6"), aside.join("6")).expect("rename");
    let less = env.root.path().join("less");
    let output = rescue(env, &[&state], &less, &[], 4);
    let list = fs::read_to_string(less.join("rescue.txt")).expect("the list");
    for line in ["lost mem/files/large", "lost mem/files/later", "whole mem/files/deep/small"] {
        assert!(list.lines().any(|found| found == line), "{line}: {list}{output}");
    }
    assert!(!less.join("mem/files/large").exists());
    assert_eq!(fs::read(less.join("mem/files/deep/small")).expect("reads"), b"a few words");
    // Add the data directory of node 6, which was moved away above. The rescue then has enough shards to
    // recover everything.
    rescue(env, &[&state, &aside.join("6")], &less, &[], 0);
    assert_eq!(describe_tree(&less.join("mem/files")), before);
}

#[test]
fn rescue_marks_corrupted_files_as_damaged() {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    let data = Rng::new(33).bytes(LEN);
    // Write and sync the first stripe (4 MiB) before the rest. This puts its shards at the start of the
    // segment files on disk. If several stripes were flushed together, they could be stored in any order.
    let (first, rest) = data.split_at(4 << 20);
    env.write_synced("file", first);
    let mut file = fs::File::options().append(true).open(env.mem("file")).expect("open");
    file.write_all(rest).and_then(|()| file.sync_all()).expect("append");
    drop(file);
    env.write_synced("other", b"small");
    env.kos(&["down"], 0);
    // Each shard directory holds one of a stripe's six shards. Corrupt three shards of the first stripe, one
    // more than the erasure code tolerates.
    for place_dir in ["0", "1", "2"] {
        let dir = env.state().join("shards").join(place_dir);
        let segment = entries(&dir).into_iter().find(|name| name.ends_with(".kos")).expect("a segment");
        let file = fs::File::options().write(true).open(dir.join(segment)).expect("open");
        std::os::unix::fs::FileExt::write_all_at(&file, &[0xaa; 8192], 4096).expect("damage");
    }
    let to = env.root.path().join("out");
    rescue(&env, &[&env.state()], &to, &[], 4);
    let found = fs::read(to.join("mem/file.damaged")).expect("what is left of it");
    assert!(!to.join("mem/file").exists() && found.len() == data.len());
    let same = found.iter().zip(&data).filter(|(one, other)| one == other).count();
    assert!(same > data.len() / 3 && found != data, "{same} of {}", data.len());
    assert!(
        found
            .chunks(4 << 20)
            .zip(data.chunks(4 << 20))
            .all(|(part, was)| part == was || part.iter().all(|b| *b == 0))
    );

    // Corrupt the RocksDB manifest too. The rescue must still find the file names in the remaining metadata
    // files.
    let meta = env.state().join("meta");
    let manifest = entries(&meta).into_iter().find(|name| name.starts_with("MANIFEST")).expect("a manifest");
    fs::write(meta.join(manifest), "damaged").expect("damage");
    let untouched = modification_listing(&env.state());
    let (again, output) = (env.root.path().join("again"), "small");
    rescue(&env, &[&env.state()], &again, &[], 4);
    assert_eq!(fs::read_to_string(again.join("mem/other")).expect("reads"), output);
    assert_eq!(modification_listing(&env.state()), untouched);
    assert_eq!(entries(&again).iter().filter(|name| name.starts_with('.')).count(), 0);
    fs::remove_dir_all(&meta).expect("lose it");
    let output = rescue(&env, &[&env.state()], &again, &[], 1);
    assert!(output.contains("no metadata was found"), "{output}");
}

/// A script that lists a directory tree in the format of tests/states/look.py, without extended attributes.
const LIST_TREE_SCRIPT: &str = "
import os, sys
from pathlib import Path
sys.path.insert(0, sys.argv[1])
import look
top = sys.argv[2]
for where, dirs, files in os.walk(top + '/mem'):
    for name in dirs + files:
        path = Path(where, name)
        look.attributes_of = lambda _: []
        print(look.line(top, path))
";

#[test]
fn rescue_reads_older_disk_formats() {
    let env = TestEnv::new();
    let (states, state, to) = (repository().join("tests/states"), env.state(), env.root.path().join("out"));
    fs::create_dir(&state).expect("mkdir");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(states.join("format5-2e4445b.tar.gz")).arg("--xattrs").arg("-C").arg(&state);
    expect(tar, 0);
    rescue(&env, &[&state], &to, &[], 0);
    let mut python = Command::new("python3");
    python.args(["-", &states.to_string_lossy(), &to.to_string_lossy()]).env("PYTHONDONTWRITEBYTECODE", "1");
    let mut child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python3");
    child.stdin.take().expect("its input").write_all(LIST_TREE_SCRIPT.as_bytes()).expect("written");
    let output = child.wait_with_output().expect("it ends").stdout;
    let plain = |line: &str| line.rsplit_once(" [").map_or(line, |(plain, _)| plain).to_owned();
    let mut found: Vec<_> = String::from_utf8(output).expect("text").lines().map(plain).collect();
    let expected = fs::read_to_string(states.join("format5-2e4445b.expected")).expect("what was there");
    let mut expected: Vec<_> = expected.lines().filter(|line| line.starts_with("'mem/")).map(plain).collect();
    found.sort();
    expected.sort();
    assert_eq!(found, expected);
}
