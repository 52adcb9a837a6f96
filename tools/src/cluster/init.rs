//! `kos init`: makes a node accept other machines, and prints the `kos join` command to run on them.

use crate::cli::{self, Exit, Failure, Outcome, print_line};
use crate::node::data_dir::DataDir;
use crate::node::encryption;
use crate::node::member::membership::LocalMembership;
use crate::node::member::{address, local_metadata};
use crate::node::nodes;
use crate::node::standalone::replace::{SkipUnresponsive, replace};
use crate::node::up;
use kos_rpc::limits::PORT;
use kos_rpc::{GuestRights, JoinToken, request_token};
use serde_json::json;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);

pub(crate) fn run(args: &cli::Init) -> Outcome {
    cli::reserve_stdout(args.json);
    encryption::unlock_node(&args.up.place)?;
    let node = DataDir::primary(&args.up.place)?;
    if let Some(joined) = LocalMembership::load(&node)?
        && !(joined.private || args.listen.is_some() && joined.is_local_cluster(&node)?)
    {
        return invite(args, &node, &joined);
    }
    let before = nodes::cluster(&node)?.listen;
    let found = address::all_external();
    let any: IpAddr = if found.first().is_some_and(IpAddr::is_ipv6) {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    let listen = args.listen.or(before).unwrap_or_else(|| (any, PORT).into());
    let given = Some(listen.ip()).filter(|ip| !ip.is_unspecified());
    let host = given.or_else(|| found.first().copied()).ok_or_else(|| {
        Failure::new(
            "this machine has no address that other machines can reach; give one with: kos init --listen ADDRESS",
        )
    })?;
    up::run(&args.up)?;
    if let (None, [_, others @ ..]) = (given, &found[..])
        && !others.is_empty()
    {
        let others: Vec<_> = others.iter().map(IpAddr::to_string).collect();
        print_line(format_args!(
            "the cluster will use this machine's address {host}; to use {} instead, run `kos init --listen ADDRESS` \
             before a machine joins",
            others.join(" or ")
        ));
    }
    if let Some(joined) = LocalMembership::load(&node)? {
        let joined = joined.listen_on(&node, SocketAddr::new(host, listen.port()), given.is_none())?;
        return invite(args, &node, &joined);
    }
    let lock = node.lock()?;
    let mut cluster = nodes::cluster(&node)?;
    nodes::authority(&node)?;
    if cluster.listen != Some(listen) {
        cluster.listen = Some(listen);
        nodes::write(&node, &cluster)?;
        replace(&node, SkipUnresponsive::Listed(&[]))?;
    }
    await_listening(&node, listen)?;
    drop(lock);
    let run = node.run_file().map_err(|error| Failure::io("read", &node.path, &error))?;
    let (mount, at) = (run.map(|run| run.mount).unwrap_or_default(), SocketAddr::new(host, listen.port()));
    print_join_command(args, &mount, at, |guest| JoinToken::issue(&node.path, args.joins, guest))
}

/// Prints the `kos join` command on a cluster member, which gets the token from the leader.
fn invite(args: &cli::Init, node: &DataDir, joined: &LocalMembership) -> Outcome {
    let Some(addr) = joined.addr().filter(|_| local_metadata::uses_raft(node)) else {
        return joined.refuse_leader_only(node, "init");
    };
    let token =
        |guest: Option<GuestRights>| request_token(joined.host(), &node.path, args.joins, guest.as_ref());
    print_join_command(args, joined.mount(), addr, token)
}

/// Creates a token and prints the `kos join` command. `at` is the address that the other machine connects to.
fn print_join_command(
    args: &cli::Init,
    mount: &Path,
    at: SocketAddr,
    token: impl FnOnce(Option<GuestRights>) -> kos_types::Result<JoinToken>,
) -> Outcome {
    let guest = args.share.as_deref().map(|dir| guest_rights(mount, dir, args.trust_root)).transpose()?;
    let only = if guest.is_some() { "--only-mount " } else { "" };
    let token = token(guest).map_err(|error| Failure::new(error.to_string()))?;
    let command = format!("kos join {only}{at} {token}");
    if args.json {
        cli::reserve_stdout(false);
        let body = json!({ "address": at.to_string(), "token": token.to_string(), "token_id": token.id(), "joins": args.joins, "command": command });
        print_line(format_args!("{body:#}"));
        return Ok(Exit::Done);
    }
    match args.joins {
        1 => print_line(
            "to add a machine, run this command on it within a day (run `kos init` again for each further machine):",
        ),
        joins => print_line(format_args!(
            "to add up to {joins} machines, run this command on each within a day (`kos status` shows how \
             many can still join; where other users can log in, pass the token with --token-file):"
        )),
    }
    print_line(format_args!("  sudo {command}"));
    Ok(Exit::Done)
}

/// Returns the access rights for a guest, a machine that may mount only the given directory.
fn guest_rights(mount: &Path, dir: &Path, root: bool) -> Outcome<GuestRights> {
    let failed = |error: std::io::Error| Failure::io("share", dir, &error);
    let canonical = dir.canonicalize().map_err(failed)?;
    let path = canonical.strip_prefix(mount).ok().filter(|_| canonical.is_dir());
    let path = path.ok_or_else(|| {
        Failure::new(format!(
            "cannot share {}: it is not a directory under {}",
            dir.display(),
            mount.display()
        ))
    })?;
    let ino = std::fs::metadata(&canonical).map_err(failed)?.ino();
    Ok(GuestRights { path: Path::new("/").join(path).display().to_string(), dir: ino, root })
}

fn await_listening(node: &DataDir, addr: SocketAddr) -> Outcome<()> {
    let started = Instant::now();
    while let Err(error) = TcpStream::connect_timeout(&addr, LISTEN_TIMEOUT) {
        if started.elapsed() > LISTEN_TIMEOUT {
            let log = node.log_file();
            return Err(Failure::new(format!(
                "the daemon is not listening on {addr} ({error}); see {}",
                log.display()
            )));
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}
