//! Tests of `kos near` and the `user.kos.near` attribute, which selects the nodes that cache a sealed
//! (immutable) file.

use std::fs;
use std::path::Path;

use kos_tests::seal::{seal, unseal};
use kos_tests::{Rng, wait_for};
use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::cluster::LocalCluster;
use crate::test_env::LEN;

/// Returns the names of the nodes that have cached the whole file.
fn caching_nodes(file: &Path) -> Vec<String> {
    let mut text = [0_u8; 4096];
    let len = getxattr(file, "user.kos.copies", &mut text).expect("it is sealed");
    let text = String::from_utf8_lossy(&text[..len]);
    let whole = format!("={LEN}/{LEN}");
    text.split(' ').filter_map(|word| word.strip_suffix(&whole)).map(str::to_owned).collect()
}

fn set_near(path: &Path, nodes: &str) {
    setxattr(path, "user.kos.near", nodes.as_bytes(), XattrFlags::empty()).expect("setfattr");
}

#[test]
fn nodes_named_in_policy_cache_file_before_first_read() {
    let cluster = LocalCluster::start(&["3", "--tier-ram", "384M"]);
    let [before, after] = ["before", "after"].map(|name| cluster.0.mem(name));
    let write = |dir: &Path| {
        fs::create_dir_all(dir).expect("mkdir");
        let file = dir.join("model");
        fs::write(&file, Rng::new(3).bytes(LEN)).expect("write");
        file
    };
    // Setting `user.kos.near` on a directory affects all sealed (immutable) files under it. It does not
    // matter whether a file was sealed before or after the attribute was set.
    let file = write(&before);
    set_near(&before, "all");
    seal(&file);
    wait_for("copies everywhere", || caching_nodes(&file) == ["node-1", "node-2", "node-3"]);
    assert_eq!(cluster.metric("kos_copies_made_total"), 3);
    assert_eq!(cluster.metric("kos_copies_bytes"), 3 * LEN as u64);
    let below = write(&after.join("below"));
    seal(&below);
    // Without the attribute, a machine caches a file at its second open.
    (0..2).for_each(|_| assert_eq!(fs::read(&below).expect("reads").len(), LEN));
    wait_for("the reader's cache entry", || caching_nodes(&below) == ["node-1"]);
    set_near(&after, "node-3");
    wait_for("a copy there", || caching_nodes(&below) == ["node-1", "node-3"]);
    assert_eq!(
        setxattr(&after, "user.kos.near", b"node3", XattrFlags::empty()),
        Err(rustix::io::Errno::INVAL)
    );

    let near = |args: &[&str], file: &Path, code| {
        let words = [&["near"], args, &[file.to_str().expect("a path")]].concat();
        cluster.0.kos_verbatim(&words, code)
    };
    assert!(near(&["--list"], &below, 0).ends_with("below/model: node-1 (here), node-3\n"));
    assert!(near(&[], &file, 0).ends_with("before/model: node-1 (here), node-2, node-3\n"));
    // An unsealed file cannot be cached, and unsealing removes its existing cache entries.
    unseal(&file).expect("unseal");
    let output = near(&[], &file, 1);
    assert!(output.contains("run `kos seal"), "{output}");
    fs::write(&file, b"other bytes").expect("write");
    unseal(&below).expect("unseal");
    for node in ["2", "3"] {
        let copies = cluster.0.state().join("nodes").join(node).join("ram/near");
        assert_eq!(fs::read_dir(copies).expect("copies").count(), 0, "node {node}");
    }
}
