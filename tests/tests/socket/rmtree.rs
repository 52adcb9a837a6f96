//! Tests of `kos rmtree`, with which the leader removes a tree while mounts have it cached.

use std::fs::{self, File};
use std::io::read_to_string;
use std::path::Path;
use std::process::Command;

use kos_tests::{binary, wait_for};
use kos_types::fabric::TreeRemoval;

use crate::mount_cache::mounted;
use crate::second_mount::*;

/// Runs a script in `dir`, with `$KOS` and a function that runs a command as the user 4321.
fn shell(dir: &Path, script: &str) -> (Option<i32>, String) {
    let programs = tempfile::tempdir().expect("a directory");
    let start = format!(
        "KOS={0}/kos; cp {1} $KOS; chmod 755 {0}; ann() {{ setpriv --reuid 4321 --regid 100 --groups 200 \"$@\"; }}",
        programs.path().display(),
        binary("kos").display()
    );
    run(Command::new("bash").current_dir(dir).args(["-euc", &format!("{start}\n{script}")]))
}

#[test]
fn a_tree_is_removed_with_few_requests_and_vanishes_from_every_mount() {
    let (mut daemon, second) = mounted(true);
    let (here, there) = (daemon.mem(), second.mem());
    let used = || rustix::fs::statvfs(&here).map(|found| found.f_files - found.f_ffree).expect("statfs");
    let before = used();
    let fill = "mkdir -p tree/{1..20}/{a,b} outside; echo stays | tee outside/file tree/{1..20}/a/{1..50} > tree/open
        ln -s $PWD/outside tree/1/link; ln outside/file tree/2/link; $KOS seal -r tree/3";
    assert_eq!(shell(&there, fill).0, Some(0));
    let open = [&here, &there].map(|mount| {
        assert_eq!(shell(mount, "cat tree/*/a/* | wc -l"), (Some(0), "1000\n".into()));
        File::open(mount.join("tree/open")).expect("open")
    });

    let requests = daemon.metric("kos_mount_requests_total");
    assert_eq!(shell(&there, "$KOS rmtree tree/"), (Some(0), String::new()));
    assert!(daemon.metric("kos_mount_requests_total") - requests < 500);
    for (mount, open) in [&here, &there].into_iter().zip(open) {
        assert!(["tree/7/a/7", "tree/3/a/1", "tree"].iter().all(|path| !mount.join(path).exists()));
        assert_eq!(fs::read(mount.join("outside/file")).expect("read"), b"stays\n");
        assert_eq!(read_to_string(open).expect("read"), "stays\n");
    }
    wait_for("the files to be freed", || used() == before + 2);
    second.umount(false);
    daemon.stop();
}

#[test]
fn the_same_entries_stay_as_after_rm() {
    let (mut daemon, second) = mounted(true);
    let script = r#"mkdir -m 777 $NAME; cd $NAME
        ann mkdir -p t/{plain,read-only,group,sticky,denied,granted,closed,last}/d
        for dir in t/*; do touch $dir/file $dir/d/file; done
        chown -R 0:200 t/{group,sticky,denied,granted,closed}; chmod 775 t/{group,denied}{,/d}; chmod 1777 t/sticky
        setfacl -R -m u:4321:rx t/denied; setfacl -R -m u:4321:rwx t/granted; chmod 700 t/closed
        chmod a-w t/read-only; touch t/last/fixed; chattr +i t/last/fixed; ann touch t/sticky/own
        ann $COMMAND t 2> errors && exit 9; find t | sort | xargs; grep -c "t/read-only/file" errors"#;
    let left =
        |mount: &Path, name, command| shell(mount, &format!("NAME={name} COMMAND=\"{command}\"; {script}"));
    let expected = left(&second.mem(), "rm", "rm -rf");
    assert!(expected.1.contains("t/read-only/file") && !expected.1.contains("t/granted"), "{expected:?}");
    assert_eq!(left(&second.mem(), "client", "$KOS rmtree"), expected);
    assert_eq!(left(&daemon.mem(), "embedded", "$KOS rmtree"), expected);
    second.umount(false);
    daemon.stop();
}

#[test]
fn read_only_mounts_and_bad_paths_lose_nothing() {
    let (mut daemon, second) = mounted(true);
    let script = r#"mkdir -p tree/inner; touch tree/inner/file
        for path in tree/. tree/inner/.. ../mem missing $(dirname $KOS); do $KOS rmtree tree $path && exit 9; done
        for dir in tree tree/inner; do unshare -m sh -c "mount --bind -o ro $dir $dir; ! $KOS rmtree tree"; done
        ls tree/inner/file"#;
    let (code, output) = shell(&second.mem(), script);
    assert!(code == Some(0) && output.contains("top-level") && output.contains("not on kosfs"), "{output}");
    second.umount(false);
    daemon.stop();
}

#[test]
fn a_refusal_names_the_given_path() {
    let (mut daemon, second) = mounted(true);
    let script = r#"mkdir tree; touch tree/file; tree=$PWD/tree; cd $(dirname $KOS)
        mkdir local bound; ln -s $tree link
        unshare -m sh -c "mount --bind $tree bound; for path in local link bound; do $KOS rmtree \$path; done" || true
        ls $tree/file"#;
    let (code, output) = shell(&second.mem(), script);
    let expected = [
        "local is not on kosfs",
        "remove link: it is a mount point or",
        "remove bound: it is a mount point or",
    ];
    assert!(code == Some(0) && expected.iter().all(|line| output.contains(line)), "{output}");
    second.umount(false);
    daemon.stop();
}

#[test]
fn limits_that_only_the_kernel_knows_are_respected() {
    let (mut daemon, second) = mounted(true);
    let script = r#"mkdir -p tree/{closed,covered}; touch tree/{closed,covered}/file; chown -R 4321 tree/closed; chmod 700 tree/closed
        covering="mount -t tmpfs none tree/covered && ! $KOS rmtree tree/ && mountpoint tree/covered"
        unshare -m sh -c "mount --bind -o ro tree/closed tree/closed && $covering"
        ls tree/covered/file
        setpriv --bounding-set=-all --inh-caps=-all $KOS rmtree tree && exit 9
        unshare --map-root-user $KOS rmtree tree && exit 9
        ls tree/closed/file
        setpriv --no-new-privs setfattr -n user.kos.remove-contents -v "$START" tree 2>&1 | grep 'not supported'
        setfattr -n user.kos.remove-contents -v "$START" tree"#;
    let (code, output) = shell(&second.mem(), &format!("START='{}'; {script}", TreeRemoval::default()));
    assert_eq!(code, Some(0), "{output}");
    second.umount(false);
    daemon.stop();
}
