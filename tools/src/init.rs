//! `kos init`: makes a node accept other machines, and prints the `kos join` command to run on them.

use crate::address;
use crate::cli::{self, Exit, Failure, Outcome, say};
use crate::join::Joined;
use crate::nodes;
use crate::recover;
use crate::state::State;
use crate::up;
use crate::upgrade::{self, Without};
use kos_rpc::limits::PORT;
use kos_rpc::{Rights, Token, ask_for_token};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

const LISTEN_LIMIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(20);

pub(crate) fn run(args: &cli::Init) -> Outcome {
    let node = State::of_node(&args.up.place)?;
    if let Some(joined) = Joined::of(&node)? {
        let Some(addr) = joined.addr().filter(|_| recover::keeps_record(&node)) else {
            return joined.refuse(&node, "init");
        };
        let token =
            |guest: Option<Rights>| ask_for_token(joined.host(), &node.path, args.joins, guest.as_ref());
        return issue(args, joined.mount(), addr, token);
    }
    let before = nodes::cluster(&node)?.listen;
    let listen = args.listen.or(before).unwrap_or_else(|| (Ipv4Addr::UNSPECIFIED, PORT).into());
    let given = Some(listen.ip()).filter(|ip| !ip.is_unspecified());
    let host = given.or_else(address::own).ok_or_else(|| {
        Failure::new(
            "this machine has no address that other machines can reach; give one with: kos init --listen ADDRESS",
        )
    })?;
    up::run(&args.up)?;
    let lock = node.lock()?;
    let mut cluster = nodes::cluster(&node)?;
    nodes::authority(&node)?;
    if cluster.listen != Some(listen) {
        cluster.listen = Some(listen);
        nodes::write(&node, &cluster)?;
        upgrade::replace(&node, Without::These(&[]))?;
    }
    await_listening(&node, listen)?;
    drop(lock);
    let run = node.run().map_err(|error| Failure::at("read", &node.path, &error))?;
    let (mount, at) = (run.map(|run| run.mount).unwrap_or_default(), SocketAddr::new(host, listen.port()));
    issue(args, &mount, at, |guest| Token::issue(&node.path, args.joins, guest))
}

/// Creates a token and prints the `kos join` command. `at` is the address that the other machine connects to.
fn issue(
    args: &cli::Init,
    mount: &Path,
    at: SocketAddr,
    token: impl FnOnce(Option<Rights>) -> kos_types::Result<Token>,
) -> Outcome {
    let guest = args.share.as_deref().map(|dir| rights(mount, dir, args.trust_root)).transpose()?;
    let only = if guest.is_some() { "--only-mount " } else { "" };
    let token = token(guest).map_err(|error| Failure::new(error.to_string()))?;
    match args.joins {
        1 => say(
            "to add a machine, run this command on it within a day (run `kos init` again for each further machine):",
        ),
        joins => say(format_args!(
            "to add up to {joins} machines, run this command on each within a day (`kos status` shows how \
             many can still join):"
        )),
    }
    say(format_args!("  sudo kos join {only}{at} {token}"));
    Ok(Exit::Done)
}

/// Returns the access rights of a guest that may mount only `dir`.
fn rights(mount: &Path, dir: &Path, root: bool) -> Outcome<Rights> {
    let failed = |error: std::io::Error| Failure::at("share", dir, &error);
    let whole = dir.canonicalize().map_err(failed)?;
    let path = whole.strip_prefix(mount).ok().filter(|_| whole.is_dir());
    let path = path.ok_or_else(|| {
        Failure::new(format!(
            "cannot share {}: it is not a directory under {}",
            dir.display(),
            mount.display()
        ))
    })?;
    let ino = std::fs::metadata(&whole).map_err(failed)?.ino();
    Ok(Rights { path: Path::new("/").join(path).display().to_string(), dir: ino, root })
}

fn await_listening(node: &State, addr: SocketAddr) -> Outcome<()> {
    let begun = Instant::now();
    while let Err(error) = TcpStream::connect_timeout(&addr, LISTEN_LIMIT) {
        if begun.elapsed() > LISTEN_LIMIT {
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
