//! `kos login` and `kos logout`, which create and revoke keys with the calling user's own permissions.

use crate::http::discovery;
use crate::jobs::now;
use crate::keys::{AuthKey, KeyGrant, KeyKind, KeyStore, make_home};
use crate::source::MountAccess;
use kos_types::utc;
use rustix::process::{getegid, geteuid};
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;

/// The lifetime of a login URL: long enough to copy it into a browser.
const LOGIN_SECONDS: u64 = 600;
const DAY_SECONDS: u64 = 86_400;
const NAME_BYTES_MAX: usize = 64;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long)]
    token: Option<String>,
    #[arg(long)]
    days: u16,
    #[arg(long)]
    list: bool,
    /// The URL of this machine's console
    #[arg(long)]
    address: Option<String>,
}

pub(crate) fn run(mount: PathBuf, args: &Args, discovery_sockets: &[String]) -> Result<(), String> {
    let uid = geteuid().as_raw();
    let source = mounted(mount, uid)?;
    let failed = |e: io::Error| {
        format!("cannot access the logins and tokens in {}/home/{uid}: {e}", source.mount.display())
    };
    let output = match (&args.token, &args.address) {
        _ if args.list => list(&source, uid).map_err(failed)?,
        (Some(name), _) => {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_plain) {
                return Err(format!(
                    "invalid token name {name:?}: use 1 to {NAME_BYTES_MAX} letters, digits, hyphens, underscores or dots"
                ));
            }
            let grant = KeyGrant::new(KeyKind::Token, name, u64::from(args.days) * DAY_SECONDS);
            format!("{}\n", add(&source, uid, &grant, discovery_sockets).map_err(failed)?)
        }
        (None, Some(address)) => {
            let key = add(&source, uid, &KeyGrant::new(KeyKind::Login, "", LOGIN_SECONDS), discovery_sockets)
                .map_err(failed)?;
            kos_types::log_line(format_args!(
                "Open this URL in a browser within 10 minutes. It works only once."
            ));
            format!("{}login?key={key}\n", private_url(address, &key))
        }
        (None, None) => {
            return Err("no console is running for this mount; start it with `sudo kos up`".to_owned());
        }
    };
    io::stdout().write_all(output.as_bytes()).map_err(|e| format!("cannot write to standard output: {e}"))
}

/// Revokes the API tokens with the given name, or all browser logins and login URLs if no name is given.
pub(crate) fn logout(mount: PathBuf, token: Option<&str>) -> Result<(), String> {
    let uid = geteuid().as_raw();
    let source = mounted(mount, uid)?;
    let matches = |grant: &KeyGrant| (grant.kind == KeyKind::Token).then_some(&*grant.name) == token;
    match (KeyStore::open(&source, uid).and_then(|keys| keys.remove_all(matches)), token) {
        (Err(e), _) if e.kind() != ErrorKind::NotFound => {
            Err(format!("cannot revoke the logins or tokens: {e}"))
        }
        (Ok(0) | Err(_), Some(name)) => {
            Err(format!("you have no token named {name:?}; list your tokens with `kos login --list`"))
        }
        _ => Ok(()),
    }
}

fn mounted(mount: PathBuf, uid: u32) -> Result<MountAccess, String> {
    let source = MountAccess::new(mount, Some(uid));
    match source.dir("home").and_then(|_| source.dir("jobs")) {
        Ok(_) => Ok(source),
        Err(e) => {
            Err(format!("kosfs is not running at {} ({e}); start it with `kos up`", source.mount.display()))
        }
    }
}

fn add(
    source: &MountAccess,
    uid: u32,
    grant: &KeyGrant,
    discovery_sockets: &[String],
) -> io::Result<AuthKey> {
    match make_home(source, uid, getegid().as_raw()) {
        // Ask the console to create the home directory. Only the user who runs the kosfs daemon has
        // permission to do that.
        Err(e) if e.kind() == ErrorKind::PermissionDenied => {
            discovery::request_home(discovery_sockets.first().ok_or(e)?)?
        }
        created => created?,
    }
    KeyStore::open_or_create(source, uid)?.add(grant)
}

fn list(source: &MountAccess, uid: u32) -> io::Result<String> {
    let mut all = match KeyStore::open(source, uid) {
        Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
        keys => keys?.all()?,
    };
    all.retain(|(_, grant)| grant.ends > now());
    all.sort_by_key(|(_, grant)| grant.ends);
    let line = |(_, grant): (_, KeyGrant)| {
        let what = match grant.kind {
            KeyKind::Login => "unused login URL".to_owned(),
            KeyKind::Browser => "browser login".to_owned(),
            KeyKind::Token => format!("token {}", grant.name.replace(char::is_control, "?")),
        };
        format!("until {}Z  {what}\n", utc(grant.ends.cast_signed()))
    };
    Ok(all.into_iter().map(line).collect())
}

/// Replaces a loopback address in the console's URL with an unguessable subdomain of `localhost`. Such a name
/// still resolves to this machine.
///
/// This keeps the login cookie private. A browser sends a host's cookies to every port of that host. With
/// 127.0.0.1, another user's service on a different port could receive the cookie.
fn private_url(address: &str, key: &AuthKey) -> String {
    match address.strip_prefix("http://127.0.0.1:").or_else(|| address.strip_prefix("http://[::1]:")) {
        Some(port) => format!("http://{}.localhost:{port}", key.label()),
        None => address.to_owned(),
    }
}
