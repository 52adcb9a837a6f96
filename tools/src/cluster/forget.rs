//! `kos forget`: permanently removes a machine from the cluster, for example after it was decommissioned or
//! compromised.

use crate::cli::{self, Exit, Failure, Outcome, print_line};
use crate::node::data_dir::DataDir;
use crate::node::member::local_metadata;
use crate::node::member::membership::LocalMembership;
use crate::node::standalone::replace::{SkipUnresponsive, replace};
use crate::node::status;
use crate::node::{nodes, status_file};
use kos_rpc::{MemberEntry, MemberList, RevocationTarget, WORKER_PREFIX, list_tokens, revoke_machine};
use kos_types::NodeId;
use serde_json::Value;
use std::io::IsTerminal as _;
use std::net::{IpAddr, ToSocketAddrs as _};

const NEW_KEY: &str = "the cluster has a new signing key; any machine that has not connected since it was upgraded must \
     join again with a new token";

pub(crate) fn run(args: &cli::Forget) -> Outcome {
    let node = DataDir::primary(&args.place)?;
    let leader_dir = match LocalMembership::load(&node)? {
        Some(joined) if local_metadata::uses_raft(&node) => return forget_via_leader(args, &node, &joined),
        Some(joined) => return joined.refuse_leader_only(&node, "forget"),
        None => node,
    };
    let cluster = nodes::cluster(&leader_dir)?;
    let Some(listen) = cluster.listen else {
        let dir = leader_dir.path.display();
        return Err(Failure::new(format!("no other machine belongs to the cluster of {dir}")));
    };
    let status = Value::Object(status_file::read_local(&leader_dir).unwrap_or_default());
    let leaver = find(&args.machine, &nodes_on(&status, &args.machine), &cluster)?;
    // Check that removing the node loses no data. Skip the check for node 1, the cluster's original leader:
    // - If node 1 is still the leader, it cannot be removed at all.
    // - If another machine has become the leader, the cluster no longer uses the data on node 1.
    if leaver != RevocationTarget::Node(NodeId::FIRST) {
        refuse_loss(&status, leaver, args.accept_loss)?;
    }
    let _lock = leader_dir.lock()?;
    send_request(args, &listen.to_string(), &leader_dir, leaver)?;
    if let RevocationTarget::Node(_) = leaver {
        // Restart the daemon, so that it loads the new node list and switches to a new key. The removed
        // machine may know the old key.
        replace(&leader_dir, SkipUnresponsive::All).map_err(|mut failure| {
            failure.message.push_str(
                "; until the daemon is replaced, this machine uses a key that the removed machine may know",
            );
            failure
        })?;
        print_line(NEW_KEY);
    }
    Ok(Exit::Done)
}

/// Removes a machine from a Raft cluster by sending the request to the leader. Works on any member.
fn forget_via_leader(args: &cli::Forget, state: &DataDir, joined: &LocalMembership) -> Outcome {
    let status = Value::Object(status::read_cluster(joined.mount())?);
    let own = joined.nodes(state)?;
    let member = |node: &Value| {
        let id = node["id"].as_u64()?.try_into().ok()?;
        let state = own.iter().find(|(node, _)| node.id == id).map(|(_, dir)| dir.path.clone());
        Some(MemberEntry { id, addr: node["addr"].as_str()?.parse().ok()?, state })
    };
    let cluster =
        MemberList { members: nodes(&status).filter_map(member).collect(), ..MemberList::default() };
    let leaver = find(&args.machine, &nodes_on(&status, &args.machine), &cluster)?;
    refuse_loss(&status, leaver, args.accept_loss)?;
    send_request(args, joined.host(), state, leaver)?;
    if let RevocationTarget::Node(_) = leaver {
        print_line(NEW_KEY);
    }
    Ok(Exit::Done)
}

fn send_request(args: &cli::Forget, host: &str, state: &DataDir, leaver: RevocationTarget) -> Outcome<()> {
    let tokens = list_tokens(host, &state.path);
    revoke_machine(host, &state.path, leaver)
        .map_err(|error| Failure::new(format!("{}: {error}", args.machine)))?;
    print_line(format_args!("{} was removed from the cluster and can no longer connect", args.machine));
    if tokens.as_ref().is_ok_and(Vec::is_empty) {
        return Ok(());
    }
    match tokens.and_then(|before| Ok((before, list_tokens(host, &state.path)?))) {
        Ok((before, after)) => {
            let is_gone = |old: &&kos_rpc::ActiveToken| after.iter().all(|token| token.id != old.id);
            for token in before.iter().filter(is_gone) {
                let id = &token.id;
                print_line(format_args!("the token {id} was withdrawn; run `kos init` to create a new one"));
            }
        }
        Err(_) => cli::print_error(
            "warning: the machine may be able to join again with its token; check `kos token`",
        ),
    }
    Ok(())
}

fn nodes(status: &Value) -> impl Iterator<Item = &Value> {
    status["nodes"].as_array().into_iter().flatten()
}

/// Returns the IDs of the nodes whose host name is `host`.
fn nodes_on(status: &Value, host: &str) -> Vec<u16> {
    let on = nodes(status).filter(|node| node["host"].as_str().is_some_and(|name| name == host));
    on.filter_map(|node| node["id"].as_u64()?.try_into().ok()).collect()
}

/// Describes the data that removing a node could lose. Returns `None` if removing it is safe.
fn loss_without(status: &Value, id: NodeId) -> Option<String> {
    nodes(status).find(|node| node["id"] == id.0).filter(|node| node["spare"] != true)?;
    Some(match status["lost_stripes"].as_u64().unwrap_or_default() {
        0 => format!("node {} may hold shards that exist on no other node", id.0),
        lost => {
            format!("{lost} stripes cannot be read now, and may become readable if node {} returns", id.0)
        }
    })
}

/// Finds the machine that the user wants to remove. The user may write `3`, `node-3`, an address or a host
/// name.
///
/// The caller looks up host names in advance. The list `named` holds the IDs of the nodes whose host name
/// matched.
fn find(argument: &str, named: &[u16], cluster: &MemberList) -> Outcome<RevocationTarget> {
    let digits = argument.strip_prefix(WORKER_PREFIX).filter(|digits| digits.len() == 8 && named.is_empty());
    if let Some(number) = digits.and_then(|digits| u32::from_str_radix(digits, 16).ok()) {
        return Ok(RevocationTarget::Worker(number));
    }
    let number = argument.strip_prefix("node-").unwrap_or(argument).parse().ok();
    let is_local = |id: &u16| cluster.members.iter().all(|member| member.id != *id || member.state.is_some());
    let number = match named {
        _ if number.is_some() => number,
        [] => None,
        all if all.iter().all(is_local) => {
            return Err(Failure::new(format!(
                "{argument} is this machine, which cannot remove itself from the cluster"
            )));
        }
        [one] => Some(*one),
        several => {
            let names: Vec<_> = several.iter().map(|id| NodeId(*id).name()).collect();
            return Err(Failure::new(format!(
                "several nodes have the host name {argument}; specify {}",
                names.join(" or ")
            )));
        }
    };
    let at = || argument.parse().ok().or_else(|| Some((argument, 0).to_socket_addrs().ok()?.next()?.ip()));
    if number.is_none()
        && let Some(at) = at()
    {
        let remote = cluster.members.iter().filter(|member| member.state.is_none());
        let node = remote.clone().find(|member| is_same_ip(member.addr.ip(), at));
        return Ok(node.map_or_else(
            || RevocationTarget::Mounts(at.to_canonical()),
            |node| RevocationTarget::Node(NodeId(node.id)),
        ));
    }
    let number = number.ok_or_else(|| {
        Failure::new(format!(
            "unknown machine {argument:?}; give a node name such as node-3 or an address, as shown by `kos status`"
        ))
    })?;
    match cluster.members.iter().find(|member| member.id == number) {
        Some(local) if local.state.is_some() => Err(Failure::new(format!(
            "node {number} is on this machine, which cannot remove itself from the cluster"
        ))),
        _ => Ok(RevocationTarget::Node(NodeId(number))),
    }
}

/// Compares addresses in canonical form, because a dual-stack socket reports IPv4 peers as IPv4-mapped IPv6
/// addresses.
fn is_same_ip(one: IpAddr, other: IpAddr) -> bool {
    one.to_canonical() == other.to_canonical()
}

/// Refuses to remove a node that may hold the only copy of some data, unless the user accepts the loss.
fn refuse_loss(status: &Value, leaver: RevocationTarget, accepts: bool) -> Outcome<()> {
    let RevocationTarget::Node(id) = leaver else { return Ok(()) };
    let Some(loss) = loss_without(status, id).filter(|_| !accepts) else { return Ok(()) };
    cli::print_error(&loss);
    let is_interactive = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    if is_interactive && cli::confirms(&format!("forget node {} anyway?", id.0)) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "nothing was done; run `kos drain {}` to move the node's data first, or add --accept-loss to give \
         the data up",
        id.name()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_found_by_its_node_and_by_its_address() {
        let member = |id: u16, addr: &str, state: Option<&str>| MemberEntry {
            id,
            addr: addr.parse().expect("an address"),
            state: state.map(Into::into),
        };
        let members = vec![member(2, "127.0.0.1:4002", Some("/s")), member(3, "10.0.0.3:7660", None)];
        let cluster = MemberList { members, ..MemberList::default() };
        let named = |argument, on: &[u16]| find(argument, on, &cluster).map_err(|failure| failure.message);
        let find = |argument| named(argument, &[]);
        for argument in ["3", "node-3", "10.0.0.3", "::ffff:10.0.0.3"] {
            assert_eq!(find(argument), Ok(RevocationTarget::Node(NodeId(3))), "{argument}");
        }
        assert_eq!(find("10.0.0.9"), Ok(RevocationTarget::Mounts([10, 0, 0, 9].into())));
        assert!(find("node-2").is_err_and(|line| line.contains("on this machine")));
        assert!(find("").is_err());
        assert_eq!(find("worker-0000001f"), Ok(RevocationTarget::Worker(31)));
        assert_eq!(named("box", &[3]), Ok(RevocationTarget::Node(NodeId(3))));
        assert!(named("box", &[1, 2]).is_err_and(|line| line.contains("is this machine")));
        assert!(named("box", &[1, 3]).is_err_and(|line| line.contains("specify node-1 or node-3")));
    }
}
