//! Tests of selecting nodes by their machines' host names.

use kos_core::job::sched::{
    NodeView, SchedState, SchedTask, SchedulerMemory, SchedulingPolicy, add_host_aliases, is_unschedulable,
    why,
};

use super::world::{node, request};

fn on(name: &str, host: &str) -> NodeView {
    NodeView { labels: vec![format!("host={host}"), format!("node={name}")], ..node(name, 4) }
}

#[test]
fn unique_host_name_becomes_node_alias() {
    let mut nodes = [on("box1", "box1"), on("node-2", "box2"), on("node-3", "twin"), on("node-4", "twin")];
    add_host_aliases(&mut nodes);
    let has = |name: &str| {
        let label = format!("node={name}");
        nodes.iter().filter(|node| node.labels.contains(&label)).map(|node| &*node.name).collect::<Vec<_>>()
    };
    assert_eq!([has("box1"), has("box2"), has("twin")], [vec!["box1"], vec!["node-2"], vec![]]);
    assert_eq!(has("node-2"), ["node-2"]);

    let mut wanted = request(1, 1, 0);
    wanted.constraints.labels = vec!["node=twin".into()];
    let items = [SchedTask { request: &wanted, index: 0, state: SchedState::Queued, ran_ms: 0 }];
    let explanation = why(&SchedulingPolicy::default(), &SchedulerMemory::default(), 0, &items, &nodes, 0)
        .expect("it waits");
    assert_eq!(explanation, "no node is uniquely identified by the name twin: use node-3 or node-4");
    assert!(is_unschedulable(&explanation));

    // A job can normally select a node by its node name or by its machine's host name. Here `node-2` runs on
    // the host `box1`, but another node is already named `box1`. That name must therefore not select
    // `node-2`.
    let mut nodes = [on("box1", "box1"), on("node-2", "box1")];
    add_host_aliases(&mut nodes);
    assert!(!nodes[1].labels.contains(&"node=box1".to_owned()));
}
