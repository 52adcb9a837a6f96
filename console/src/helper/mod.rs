//! The privileged helper, the only console process that retains root privileges.
//!
//! The helper parses no HTTP and does not trust the HTTP server. For each user request, the helper verifies
//! the login key or API token itself. It then does the work in a thread that has that user's credentials.
//!
//! The `protocol` module connects the HTTP server to the helper. The `audit` module logs changes. The `watch`
//! module stops the console when the kosfs node is gone.

mod audit;
mod protocol;
mod watch;

pub(crate) use protocol::{HelperClient, HelperRequest};

use crate::credentials::UserCredentials;
use crate::keys::{AuthKey, KeyGrant, KeyKind, KeyStore, make_home};
use crate::request::ConsoleRequest;
use crate::response::{HttpError, HttpResponse, HttpResult};
use crate::source::MountAccess;
use audit::{AuditEntry, AuditLog};
use axum::http::StatusCode;
use kos_types::{lock, log_line};
use rustix::fs::Mode;
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// How long a browser stays logged in.
pub(crate) const BROWSER_LOGIN_SECONDS: u64 = 12 * 3600;
/// The maximum number of users in the helper's cache. An entry holds a user's groups and the control files
/// that were read for that user. Entries expire after `USER_CACHE_TTL`.
const USERS_MAX: usize = 16;
const USER_CACHE_TTL: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct PrivilegedHelper {
    mount: PathBuf,
    audit: AuditLog,
    users: Mutex<HashMap<u32, Arc<CachedUser>>>,
}

#[derive(Debug)]
struct CachedUser {
    credentials: UserCredentials,
    source: MountAccess,
    cached_at: Instant,
}

/// Serves requests until the HTTP server exits.
pub(crate) fn run(mount: PathBuf, state: Option<PathBuf>) -> Result<(), String> {
    // Clear the umask, because every file and directory is created with an explicit mode.
    rustix::process::umask(Mode::empty());
    let helper =
        Arc::new(PrivilegedHelper { audit: AuditLog::new(state.as_deref()), mount, users: Mutex::default() });
    if let Some(state) = state {
        let mount = helper.mount.clone();
        let watch = thread::Builder::new().spawn(move || watch::exit_with_node(&mount, &state));
        watch.map_err(|e| format!("cannot start a thread: {e}"))?;
    }
    protocol::serve(move |request| helper.handle(&request))
        .map_err(|e| format!("the privileged helper process failed: {e}"))
}

impl PrivilegedHelper {
    fn handle(&self, request: &HelperRequest) -> HttpResponse {
        match request {
            HelperRequest::MakeHome { uid, gid } => {
                match make_home(&MountAccess::new(self.mount.clone(), None), *uid, *gid) {
                    Ok(()) => HttpResponse::new("text/plain", ""),
                    Err(e) => HttpResponse::new("text/plain", e.to_string())
                        .with_status(StatusCode::INTERNAL_SERVER_ERROR),
                }
            }
            HelperRequest::AsUser { key, kind, from, ask } => {
                self.serve(key, *kind, from, ask).unwrap_or_else(|why| ask.error_response(&why))
            }
        }
    }

    fn serve(&self, key: &str, kind: KeyKind, from: &str, ask: &ConsoleRequest) -> HttpResult {
        let invalid_key =
            || HttpError::unauthorized("This login or token is invalid, has expired, or was used already.");
        let key: AuthKey = key.parse().map_err(|()| invalid_key())?;
        let matches_request = |grant: &KeyGrant| {
            grant.kind == kind && (kind == KeyKind::Login) == matches!(ask, ConsoleRequest::Login)
        };
        let grant = self.grant(&key)?.filter(matches_request).ok_or_else(invalid_key)?;
        let user = self.user(key.uid)?;
        let (credentials, source) = (&user.credentials, &user.source);
        let entry = |did, object| AuditEntry::new(key.uid, &grant, from, did, object);
        match ask {
            ConsoleRequest::Page(_) | ConsoleRequest::Query(_) => {
                credentials.run_as(|| ask.respond(source))?
            }
            ConsoleRequest::ApiAction(change) | ConsoleRequest::ButtonAction(change) => {
                let entry = entry(change.verb(), change.target());
                ask.success_response(self.audit.record(
                    entry,
                    |&id| Some(id),
                    || credentials.run_as(|| change.perform(source))?,
                )?)
            }
            ConsoleRequest::Login => {
                let login = || -> HttpResult<AuthKey> {
                    let keys = KeyStore::open(source, key.uid)?;
                    keys.remove(&key)?.then_some(()).ok_or_else(invalid_key)?;
                    Ok(keys.add(&KeyGrant::new(KeyKind::Browser, "", BROWSER_LOGIN_SECONDS))?)
                };
                let cookie_key = self.audit.record(
                    entry("login", String::new()),
                    |_| None,
                    || credentials.run_as(login)?,
                )?;
                Ok(HttpResponse { cookie_key: Some(cookie_key.to_string()), ..HttpResponse::redirect("/") })
            }
            ConsoleRequest::Logout => {
                let logout = || Ok(credentials.run_as(|| KeyStore::open(source, key.uid)?.remove(&key))??);
                self.audit.record(entry("logout", String::new()), |_| None, logout)?;
                Ok(HttpResponse { cookie_key: Some(String::new()), ..HttpResponse::redirect("/") })
            }
            ConsoleRequest::Authenticate => Ok(HttpResponse::new("text/plain", "")),
            ConsoleRequest::Audit if key.uid == rustix::process::geteuid().as_raw() => self.audit.newest(),
            ConsoleRequest::Audit => Err(HttpError::new(
                StatusCode::FORBIDDEN,
                "Only the user who runs the node can read the audit log.",
            )),
        }
    }

    /// Verifies a login key or API token. Returns the key's stored purpose, name and expiry time, or `None`
    /// if the key is invalid.
    ///
    /// The key contains a user ID, and the check reads that user's key file as that user. It does not look up
    /// the user's account or groups, because the ID cannot be trusted until the key is verified.
    fn grant(&self, key: &AuthKey) -> io::Result<Option<KeyGrant>> {
        let source = MountAccess::new(self.mount.clone(), None);
        let found = UserCredentials::without_groups(key.uid).run_as(|| {
            // Fail early if kosfs is not mounted, so that a missing mount is not reported as an invalid key.
            source.dir("home")?;
            match KeyStore::open(&source, key.uid).and_then(|keys| keys.grant(key)) {
                Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
                Err(e) if e.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error()) => Ok(None),
                found => found,
            }
        });
        match found.and_then(|found| found) {
            Err(e) if e.kind() == ErrorKind::PermissionDenied => Ok(None),
            found => found,
        }
    }

    fn user(&self, uid: u32) -> io::Result<Arc<CachedUser>> {
        if let Some(user) =
            lock(&self.users).get(&uid).filter(|user| user.cached_at.elapsed() < USER_CACHE_TTL)
        {
            return Ok(Arc::clone(user));
        }
        let credentials = UserCredentials::look_up(uid)
            .inspect_err(|e| log_line(format_args!("kos serve: cannot authenticate user {uid}: {e}")))?;
        let source = MountAccess::new(self.mount.clone(), Some(uid));
        let user = Arc::new(CachedUser { credentials, source, cached_at: Instant::now() });
        let mut users = lock(&self.users);
        if users.len() >= USERS_MAX {
            users.clear();
        }
        users.insert(uid, Arc::clone(&user));
        Ok(user)
    }
}
