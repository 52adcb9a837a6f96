//! Tests of writes in which a mount sends the shards directly to the nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kos_types::Policy;
use kos_types::fabric::Stripes as _;

use crate::LIMIT;
use crate::remote_client::with_remote_client;
use crate::remote_repair::Cluster;

#[test]
fn write_avoids_a_node_that_left_service_while_the_leader_held_back_its_response() {
    let cluster = Cluster::start();
    let (leader, state) = (Arc::new(cluster.leader), cluster.dir.path().join("2/leader"));
    let (leaving, is_armed) = (&cluster.clients[3], Arc::new(AtomicBool::new(false)));
    let hold_back = {
        let (leader, node, is_armed) = (Arc::clone(&leader), leaving.node(), Arc::clone(&is_armed));
        move |_| {
            if is_armed.swap(false, Ordering::SeqCst) {
                leader.drain(node, true).expect("drains");
                thread::sleep(Duration::from_secs(1));
            }
        }
    };
    with_remote_client(Arc::clone(&leader), &state, hold_back, |client| {
        let write_uses_the_node = || {
            let stripe = client.write_stripe(Policy::default(), &vec![7; 1 << 20]).expect("writes");
            leaving.list(None, 100, LIMIT).expect("lists").iter().any(|(id, _)| *id == stripe)
        };
        assert!(write_uses_the_node());
        is_armed.store(true, Ordering::SeqCst);
        assert!(!write_uses_the_node());
        assert_eq!(leader.counters().bytes_by_mounts.load(Ordering::Relaxed), 2 << 20);
    });
}
