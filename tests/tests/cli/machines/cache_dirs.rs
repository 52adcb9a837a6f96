//! Tests cache directories in a cluster: sharing ccache's results, and losing a machine.

use std::fs::{self, File};
use std::io::ErrorKind;

use kos_tests::{Rng, wait_for};
use kos_view::status::StatusFields;

use super::{Machine, cluster};

/// Compiles the numbered programs `$1` to `$2`, each to an object file of 200 kB, and prints ccache's
/// counters.
const COMPILE: &str = r#"
    export CCACHE_DIR=/var/lib/ccache CCACHE_REMOTE_STORAGE=file:/kos/mem/cache CCACHE_REMOTE_ONLY=1
    export CCACHE_NOCOMPRESS=1 CCACHE_NODIRECT=1
    cd /var/lib
    ccache --zero-stats >/dev/null
    for n in $(seq $1 $2); do
        echo "char data[200000] = \"program-$n-end\";" >$n.c
        ccache cc -c $n.c
        grep -q program-$n-end $n.o
    done
    ccache --print-stats
"#;

fn create_cache(machine: &Machine, limits: &str) {
    machine.expect(&["mkdir", "/kos/mem/cache"]);
    machine.expect(&["setfattr", "-n", "user.kos.cache", "-v", limits, "/kos/mem/cache"]);
}

fn status(machine: &Machine, column: &str) -> u64 {
    StatusFields::rows(&machine.expect(&["cat", "/kos/sys/caches"])).next().expect("a row").count(column)
}

/// Compiles a range of programs, and returns the number of cache hits.
fn compile(machine: &Machine, first: u64, last: u64) -> u64 {
    let output = machine.expect(&["sh", "-ec", COMPILE, "sh", &first.to_string(), &last.to_string()]);
    let counter = |name: &str| -> u64 {
        output.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
    };
    assert_eq!(counter("remote_storage_error") + counter("remote_storage_timeout"), 0, "{output}");
    counter("preprocessed_cache_hit")
}

#[test]
fn ccache_on_two_machines_shares_results_through_a_full_cache() {
    let (machines, _switch) = cluster(2);
    create_cache(&machines[0], "bytes=2M");
    for (round, (writer, reader)) in (0..).zip([(0, 1), (1, 0), (0, 1)]) {
        let last = 12 * round + 11;
        assert_eq!(compile(&machines[writer], last - 11, last), 0);
        assert_eq!(compile(&machines[reader], last - 2, last), 3);
    }
    assert_eq!(compile(&machines[1], 0, 2), 0, "the oldest results were evicted");
    assert!(status(&machines[1], "bytes") <= 2 << 20);
}

#[test]
fn files_of_a_lost_leader_become_misses_and_are_removed() {
    const FILES: u64 = 36;
    let (machines, _switch) = cluster(3);
    let (lost, reader) = (&machines[0], &machines[1]);
    create_cache(reader, "bytes=32M");
    let data = |key| Rng::new(key).bytes(300_000);
    (0..FILES).for_each(|key| reader.write(&format!("cache/{key}"), &data(key)));
    // Also keep three deleted files open. They lose data too when the leader fails, and that loss must not
    // leave the cluster unhealthy.
    (0..3).for_each(|key| reader.write(&format!("cache/deleted{key}"), &data(key)));
    let hold =
        "cd /kos/mem/cache; exec 3<deleted0 4<deleted1 5<deleted2; rm deleted?; sleep 999 &>/dev/null &";
    reader.expect(&["bash", "-ec", hold]);
    let mut hits = Vec::new();
    lost.reboot();
    wait_for("misses instead of read errors", || {
        let results: Vec<_> =
            (0..FILES).map(|key| reader.run(&["md5sum", &format!("/kos/mem/cache/{key}")])).collect();
        hits = (0..FILES).filter(|&key| results[key as usize].0 == Some(0)).collect();
        !hits.is_empty()
            && results.iter().all(|(code, output)| *code == Some(0) || output.contains("No such file"))
    });
    assert!((hits.len() as u64) < FILES, "{hits:?}");
    lost.kos(&["up", "--tier-ram", "64M"]);
    let list = || lost.expect(&["ls", "/kos/mem/cache"]);
    wait_for("the lost files to go", || lost.run(&["sh", "-c", "md5sum /kos/mem/cache/*"]).0 == Some(0));
    assert!((list().lines().count() as u64) < FILES);
    assert!(hits.iter().all(|&key| lost.read(&format!("cache/{key}")) == data(key)));
    wait_for("a healthy cluster", || reader.status()["health"] == "ok");
}

#[test]
fn a_file_that_was_open_when_a_follower_failed_becomes_a_miss() {
    open_file_becomes_a_miss(2);
}

#[test]
fn a_file_that_was_open_when_the_leader_failed_becomes_a_miss() {
    open_file_becomes_a_miss(0);
}

/// Kills the machine with the index `lost` while another machine has cached files open.
fn open_file_becomes_a_miss(lost: usize) {
    let (machines, _switch) = cluster(3);
    let (reader, lost) = (&machines[1], &machines[lost]);
    create_cache(reader, "bytes=32M");
    let path = |key: u64| reader.root().join(format!("kos/mem/cache/{key}"));
    let is_miss = |key| File::open(path(key)).is_err_and(|e| e.kind() == ErrorKind::NotFound);
    // Each file is on one randomly chosen machine.
    let keys = 0..36;
    keys.clone().for_each(|key| reader.write(&format!("cache/{key}"), &Rng::new(key).bytes(300_000)));
    let open_files: Vec<_> = keys.clone().map(|key| File::open(path(key)).expect("a cache hit")).collect();
    lost.kill();
    let mut missed = None;
    wait_for("a miss", || {
        missed = keys.clone().find(|&key| is_miss(key));
        missed.is_some()
    });
    let key = missed.expect("a miss");
    // Use the file until the mount asks for its read lease again. With that lease, the mount would keep the
    // file open after the close, and serve the next open without asking the leader.
    for _ in 0..300 {
        assert_eq!(open_files[key as usize].metadata().expect("fstat").len(), 300_000);
    }
    drop(open_files);
    // The kernel reports a close asynchronously, so a single miss would prove nothing.
    wait_for("only misses after the close", || (0..100).all(|_| is_miss(key)));
    assert!(fs::exists(path(key)).expect("stat"), "opens succeeded until the file was removed");
}
