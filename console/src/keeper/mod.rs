//! The privileged helper, the only console process that retains root privileges.
//!
//! The helper parses no HTTP and does not trust the HTTP server. It verifies the key of each user request
//! itself, and then does the work in a thread that has that user's credentials.
//!
//! `line` is the protocol between the two processes, `audit` logs changes, and `watch` stops the console when
//! its node is gone.

mod audit;
mod line;
mod watch;

pub(crate) use line::{Line, Request};

use crate::answer::{Answer, Made, Refusal};
use crate::ask::Ask;
use crate::keys::{Grant, Key, Keys, Kind, make_home};
use crate::rights::Rights;
use crate::source::Source;
use audit::{Audit, Entry};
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
pub(crate) const BROWSER_SECONDS: u64 = 12 * 3600;
/// The maximum number of users whose groups and file contents are cached. Entries expire after `USER_FRESH`.
const USERS_MAX: usize = 16;
const USER_FRESH: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct Keeper {
    mount: PathBuf,
    audit: Audit,
    users: Mutex<HashMap<u32, Arc<User>>>,
}

#[derive(Debug)]
struct User {
    rights: Rights,
    source: Source,
    since: Instant,
}

/// Serves requests until the HTTP server exits.
pub(crate) fn run(mount: PathBuf, state: Option<PathBuf>) -> Result<(), String> {
    // Clear the umask, because every file and directory is created with an explicit mode.
    rustix::process::umask(Mode::empty());
    let keeper = Arc::new(Keeper { audit: Audit::new(state.as_deref()), mount, users: Mutex::default() });
    if let Some(state) = state {
        let mount = keeper.mount.clone();
        let watch = thread::Builder::new().spawn(move || watch::end_with_node(&mount, &state));
        watch.map_err(|e| format!("cannot start a thread: {e}"))?;
    }
    line::serve(move |request| keeper.answer(&request))
        .map_err(|e| format!("the privileged helper process failed: {e}"))
}

impl Keeper {
    fn answer(&self, request: &Request) -> Answer {
        match request {
            Request::Home { uid, gid } => match make_home(&Source::new(self.mount.clone(), None), *uid, *gid)
            {
                Ok(()) => Answer::new("text/plain", ""),
                Err(e) => Answer::new("text/plain", e.to_string()).with(StatusCode::INTERNAL_SERVER_ERROR),
            },
            Request::Ask { key, kind, from, ask } => {
                self.serve(key, *kind, from, ask).unwrap_or_else(|why| ask.refused(&why))
            }
        }
    }

    fn serve(&self, key: &str, kind: Kind, from: &str, ask: &Ask) -> Made {
        let ended = || Refusal::unknown("This login or token is invalid, has expired, or was used already.");
        let key: Key = key.parse().map_err(|()| ended())?;
        let is_for_it =
            |grant: &Grant| grant.kind == kind && (kind == Kind::Login) == matches!(ask, Ask::Enter);
        let grant = self.grant(&key)?.filter(is_for_it).ok_or_else(ended)?;
        let user = self.user(key.uid)?;
        let (rights, source) = (&user.rights, &user.source);
        let entry = |did, object| Entry::new(key.uid, &grant, from, did, object);
        match ask {
            Ask::Page(_) | Ask::Data(_) => rights.act(|| ask.answer(source))?,
            Ask::Change(change) | Ask::Press(change) => {
                let entry = entry(change.word(), change.object());
                ask.done(self.audit.of(entry, |&id| Some(id), || rights.act(|| change.make(source))?)?)
            }
            Ask::Enter => {
                let enter = || -> Made<Key> {
                    let keys = Keys::of(source, key.uid)?;
                    keys.remove(&key)?.then_some(()).ok_or_else(ended)?;
                    Ok(keys.add(&Grant::new(Kind::Browser, "", BROWSER_SECONDS))?)
                };
                let kept = self.audit.of(entry("login", String::new()), |_| None, || rights.act(enter)?)?;
                Ok(Answer { key: Some(kept.to_string()), ..Answer::see("/") })
            }
            Ask::Leave => {
                let leave = || Ok(rights.act(|| Keys::of(source, key.uid)?.remove(&key))??);
                self.audit.of(entry("logout", String::new()), |_| None, leave)?;
                Ok(Answer { key: Some(String::new()), ..Answer::see("/") })
            }
            Ask::Audit if key.uid == rustix::process::geteuid().as_raw() => self.audit.newest(),
            Ask::Audit => Err(Refusal::new(
                StatusCode::FORBIDDEN,
                "Only the user who runs the node can read the audit log.",
            )),
        }
    }

    /// Returns the grant of a valid key, or `None` for an invalid key. The key's user ID is still unverified,
    /// so it is not looked up in the system's user database.
    fn grant(&self, key: &Key) -> io::Result<Option<Grant>> {
        let source = Source::new(self.mount.clone(), None);
        let found = Rights::without_groups(key.uid).act(|| {
            // Fail early if kosfs is not mounted, so that a missing mount is not reported as an invalid key.
            source.dir("home")?;
            match Keys::of(&source, key.uid).and_then(|keys| keys.grant(key)) {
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

    fn user(&self, uid: u32) -> io::Result<Arc<User>> {
        if let Some(user) = lock(&self.users).get(&uid).filter(|user| user.since.elapsed() < USER_FRESH) {
            return Ok(Arc::clone(user));
        }
        let rights = Rights::of(uid)
            .inspect_err(|e| log_line(format_args!("kos serve: cannot authenticate user {uid}: {e}")))?;
        let source = Source::new(self.mount.clone(), Some(uid));
        let user = Arc::new(User { rights, source, since: Instant::now() });
        let mut users = lock(&self.users);
        if users.len() >= USERS_MAX {
            users.clear();
        }
        users.insert(uid, Arc::clone(&user));
        Ok(user)
    }
}
