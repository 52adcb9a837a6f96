//! The RPC client of a mount, which implements `Fabric` by sending requests to the leader.
//!
//! Each request borrows a connection from `pool`. If the connection breaks, the client reconnects and retries
//! requests that are safe to repeat. Metadata changes carry sequence numbers (`proposals`), so a retry is
//! never applied twice. The client tracks its open files and locks, and restores them on a new leader
//! (`session`) or after a fence (`reclaim`). A request that depends on leases is sent only in the session
//! that holds those leases.
//!
//! Several parts avoid round trips to the leader: deferred closes (`opens`), advance space reservations
//! (`room`), direct shard I/O (`scattered`) and reads from the local sealed cache (`copies`). `standing`
//! hands the session over to the mount's next process.

mod copies;
mod fabric;
mod opens;
mod outage;
mod pool;
mod proposals;
mod reclaim;
mod room;
mod scattered;
mod session;
mod standing;

use std::collections::HashMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::sync::{Condvar, Mutex, OnceLock};
use std::time::{Duration, Instant};

use kos_types::{Access, Attr, Error, Ino, Kind, LockAnswer, Result, SessionId, Time, lock};

use self::copies::Copies;
use self::opens::Opens;
use self::outage::Outage;
pub(crate) use self::pool::Connection;
use self::pool::Pool;
use self::proposals::Proposals;
use self::room::Room;
use self::scattered::Nodes;
pub use self::session::Refused;
pub(crate) use self::session::open;
use self::session::{Had, Told, new_number};
pub use self::standing::Standing;
use crate::address::Address;
use crate::frame;
use crate::held::Held;
use crate::keeping::{self, Keeping};
use crate::kept::Question;
use crate::limits::{ANSWER_DEADLINE, FRAME_DEADLINE};
use crate::loans::Loans;
use crate::message::{Answer, CLOCK_BYTES, Claim, ClientId, ControlInfo, Outcome, Request, decode, encode};
use crate::stream::Stream;

/// The server that a client connects to, and how the client describes its mount.
#[derive(Debug, Clone)]
pub struct Options {
    pub server: Address,
    /// The mount point, which the server shows in its status output.
    pub dir: String,
    /// The mount's source, as shown by mount(8).
    pub source: String,
    /// How long a request waits for an unreachable server.
    pub patience: Duration,
}

/// A `Fabric` that forwards calls to the leader over a Unix socket or TLS.
pub struct Client {
    options: Options,
    /// The client's random ID. A new ID is chosen whenever the client requests a new session.
    number: Mutex<ClientId>,
    /// The root directory's creation time, from the first connection. Used to detect that the server now
    /// serves a different filesystem.
    born: OnceLock<Time>,
    /// The current session. The server replaces it if the client was disconnected for too long.
    session: Mutex<Option<Had>>,
    /// The session in which the mount acquired its leases and locks. Requests that depend on them are not
    /// sent in any other session.
    leased: Mutex<Option<SessionId>>,
    pool: Mutex<Pool>,
    returned: Condvar,
    outage: Mutex<Outage>,
    /// The opens registered with the server, tracked so that they can be restored after a failover or
    /// restart.
    held: Mutex<HashMap<(Ino, Access), Opens>>,
    /// The opens inherited from the mount's previous process, with their counts.
    inherited: Mutex<Vec<(Ino, Access, u32)>>,
    told: Mutex<Told>,
    was_told: Condvar,
    /// The locks granted by the server, tracked so that they can be restored after a failover or restart.
    locks: Mutex<Held>,
    /// The cached copies of sealed files that this mount has borrowed, tracked so that they can be reported
    /// to a new server.
    loans: Mutex<Loans>,
    /// Reads from the sealed cache of this machine's node.
    copies: Copies,
    proposals: Mutex<Proposals>,
    /// Connections to storage nodes, for shard I/O that bypasses the leader.
    nodes: Nodes,
    /// The leader's responses, cached under read leases.
    pub(crate) keeping: Keeping,
    /// The space reservations of files with buffered writes.
    rooms: Mutex<HashMap<Ino, Room>>,
}

/// The destination for a response's payload, and for a file descriptor passed with the response.
#[derive(Default)]
struct Gets<'a> {
    bytes: &'a mut [u8],
    file: Option<OwnedFd>,
}

/// How a connection ended in the middle of a request.
enum Lost {
    /// The request was not sent completely, so the server cannot have executed it.
    Unsent(io::Error),
    /// The request was sent but got no response, so the server may have executed it.
    Unanswered(io::Error),
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("options", &self.options).finish_non_exhaustive()
    }
}

fn away(why: impl fmt::Display) -> Error {
    Error::new(Kind::Io, why.to_string())
}

fn unexpected(answer: &Answer) -> Error {
    Error::new(Kind::Io, format!("rpc: unexpected answer {answer:?}"))
}

/// Unwraps the expected variant of a response. Any other variant is an error.
macro_rules! answer {
    ($kind:ident, $asked:expr) => {
        match $asked? {
            Answer::$kind(held) => Ok(held),
            other => Err(unexpected(&other)),
        }
    };
}
use answer;

impl Client {
    /// Connects to the server, retrying for up to `wait`.
    ///
    /// # Errors
    /// `Io` if the server is unreachable; `NotPermitted` if it rejects this client.
    pub fn connect(options: Options, wait: Duration) -> Result<Self> {
        let client = Self::new(options, new_number()?);
        client.lend(Instant::now() + wait)?.give_back();
        Ok(client)
    }

    fn new(options: Options, number: ClientId) -> Self {
        let state = options.server.as_machine().map(|machine| machine.identity().state());
        Self {
            copies: Copies::new(state),
            options,
            number: Mutex::new(number),
            born: OnceLock::new(),
            session: Mutex::default(),
            leased: Mutex::default(),
            pool: Mutex::default(),
            returned: Condvar::new(),
            outage: Mutex::default(),
            held: Mutex::default(),
            inherited: Mutex::default(),
            told: Mutex::default(),
            was_told: Condvar::new(),
            locks: Mutex::default(),
            loans: Mutex::default(),
            proposals: Mutex::default(),
            nodes: Nodes::new(),
            keeping: Keeping::default(),
            rooms: Mutex::default(),
        }
    }

    /// The server's control files.
    ///
    /// # Errors
    /// `Io`.
    pub fn control_files(&self) -> Result<Vec<ControlInfo>> {
        answer!(ControlFiles, self.ask(&Request::ControlFiles))
    }

    /// Reads a control file.
    ///
    /// # Errors
    /// `NotFound`, `Io`.
    pub fn control(&self, path: &str) -> Result<Vec<u8>> {
        self.bytes(&Request::Control(path.to_owned()))
    }

    /// Writes to a control file.
    ///
    /// # Errors
    /// The error from the control file's handler, or `Io`.
    pub fn write_control(&self, path: &str, bytes: &[u8]) -> Result<()> {
        self.ask(&Request::WriteControl(path.to_owned(), bytes.to_vec())).map(drop)
    }

    /// Sends the mount's call metrics to the leader, without waiting for an unreachable leader.
    ///
    /// # Errors
    /// `NotFound` from an older leader; `NotPermitted` for guests; `Io`.
    pub fn report_calls(&self, json: Vec<u8>) -> Result<()> {
        self.ask_once(&Request::WriteControl(kos_types::calls::REPORT.to_owned(), json)).map(drop)
    }

    /// Reads `sys/history` without waiting for an unreachable leader.
    ///
    /// # Errors
    /// `NotPermitted` for guests; `Io`.
    pub fn history(&self) -> Result<Vec<u8>> {
        answer!(Bytes, self.ask_once(&Request::Control(kos_types::calls::HISTORY.to_owned())))
    }

    /// Sends an earlier leader's `sys/history` to the current leader, without waiting for an unreachable leader.
    ///
    /// # Errors
    /// `NotFound` from release 0.1.0; `NotPermitted` for guests; `Invalid` for a malformed history; `Io`.
    pub fn restore_history(&self, table: Vec<u8>) -> Result<()> {
        self.ask_once(&Request::WriteControl(kos_types::calls::RESTORE_HISTORY.to_owned(), table)).map(drop)
    }

    /// Ends the session after an unmount, so that the leader need not wait for it to expire.
    ///
    /// # Errors
    /// `Io` if the leader is unreachable. The session then expires normally.
    pub fn leave(&self) -> Result<()> {
        let left = self.ask_once(&Request::Leave);
        self.hang_up();
        left.map(drop)
    }

    /// Returns the response from the metadata cache if possible, and otherwise sends the request to the
    /// server.
    fn ask(&self, request: &Request) -> Result<Answer> {
        self.ask_as(request, Question::of(request))
    }

    /// Like `Client::ask`, but with an explicit cache key. `None` bypasses the cache.
    fn ask_as(&self, request: &Request, question: Option<(Ino, Question)>) -> Result<Answer> {
        let ask = || self.exchange(request, b"", &mut Gets::default(), self.options.patience);
        let Some((ino, question)) = question else { return ask() };
        let (found, asked) = self.keeping.with(|kept, now| (kept.find(now, ino, &question), kept.moment()));
        found.unwrap_or_else(|| {
            let answer = ask();
            self.keeping.with(|kept, now| kept.note(now, asked, (ino, question), &answer));
            answer
        })
    }

    /// Sends a request without using the cache, and without waiting for an unreachable server.
    fn ask_once(&self, request: &Request) -> Result<Answer> {
        self.exchange(request, b"", &mut Gets::default(), Duration::ZERO)
    }

    fn bytes(&self, request: &Request) -> Result<Vec<u8>> {
        answer!(Bytes, self.ask(request))
    }

    fn attributes(&self, request: &Request) -> Result<Attr> {
        answer!(Attr, self.ask(request))
    }

    /// Sends a request and returns its response. After a connection failure, retries until the timeout if the
    /// request is safe to repeat.
    fn exchange(
        &self,
        request: &Request,
        data: &[u8],
        out: &mut Gets<'_>,
        patience: Duration,
    ) -> Result<Answer> {
        let mut asked_in = None;
        let answer = self.exchange_in_session(request, data, out, patience, &mut asked_in);
        match (answer, asked_in) {
            (Err(e), Some(fenced)) if e.kind() == Kind::Fenced && request.op().is_some() => {
                self.answer_across_fence(request, fenced)
            }
            (answer, _) => answer,
        }
    }

    /// Runs the retry loop for one request. If the request is sent but gets no response, `asked_in` records
    /// the session in which that first happened.
    fn exchange_in_session(
        &self,
        request: &Request,
        data: &[u8],
        out: &mut Gets<'_>,
        patience: Duration,
        asked_in: &mut Option<Claim>,
    ) -> Result<Answer> {
        let mut message = encode(request)?;
        let unstamped = message.len();
        if unstamped + CLOCK_BYTES > crate::limits::MESSAGE_BYTES_MAX {
            return Err(Error::new(Kind::TooLarge, "rpc: the request is too long"));
        }
        let until = Instant::now() + patience;
        loop {
            let lent = self.lend(until)?;
            let Some(Connection { stream, claim, number, takes_clock, .. }) = &lent.connection else {
                return Err(away("a connection without a socket"));
            };
            // Discard a connection that belongs to a previous session. It was in use when the session
            // changed.
            if lock(&self.session).is_none_or(|had| had.claim != *claim)
                && Instant::now() < until + ANSWER_DEADLINE
            {
                continue;
            }
            // The new session would not recognize the proposal as a duplicate.
            if request.op().is_some() && asked_in.is_some_and(|first| first != *claim) {
                lent.give_back();
                return Err(Error::new(Kind::Fenced, "the session ended during the request"));
            }
            // A reconnect can start a new session before the mount learns that the session holding its leases
            // has ended.
            let is_other = || lock(&self.leased).is_some_and(|leased| leased != claim.session);
            if request.needs_leases() && (is_other() || lock(&self.locks).is_in_doubt()) {
                lent.give_back();
                // `Waiting` makes the mount retry the lock in its next session.
                if matches!(request, Request::SetLock(..)) {
                    return Ok(Answer::LockSet(LockAnswer::Waiting));
                }
                return Err(Error::new(Kind::Fenced, "the session and its leases were lost"));
            }
            let (claim, number) = (*claim, *number);
            message.truncate(unstamped);
            if *takes_clock {
                message.extend(keeping::now().to_le_bytes());
            }
            match talk(stream, &message, data, out) {
                Ok(answer) => {
                    lent.give_back();
                    return answer.map_err(|(kind, step)| Error::new(kind, step));
                }
                Err(lost) => {
                    drop(lent);
                    self.lose(number);
                    let (Lost::Unsent(e) | Lost::Unanswered(e)) = &lost;
                    // Do not retry after a timeout: the server may still be executing the request, and the
                    // retry would run concurrently with it.
                    let over = matches!(&lost, Lost::Unanswered(e) if !frame::is_late(e));
                    let again = matches!(lost, Lost::Unsent(_)) || over && request.repeatable();
                    if !again {
                        return Err(away(format!(
                            "the connection to the daemon was lost ({e}); the request \
                             may or may not have taken effect"
                        )));
                    }
                    if Instant::now() > until {
                        return Err(away(format!("the daemon does not answer: {e}")));
                    }
                    if over {
                        asked_in.get_or_insert(claim);
                    }
                }
            }
        }
    }
}

/// Sends one request on `stream` and reads its response.
fn talk(
    stream: &Stream,
    message: &[u8],
    data: &[u8],
    out: &mut Gets<'_>,
) -> std::result::Result<Outcome, Lost> {
    frame::send(stream, message, data).map_err(Lost::Unsent)?;
    let mut answer = Vec::new();
    out.file = None;
    let header = match stream.receive_file(&mut answer, &mut out.file) {
        Ok(Some(header)) => header,
        Ok(None) => return Err(Lost::Unanswered(ErrorKind::UnexpectedEof.into())),
        Err(e) => return Err(Lost::Unanswered(e)),
    };
    let broken = |why: String| Lost::Unanswered(io::Error::new(ErrorKind::InvalidData, why));
    let outcome: Outcome = decode(&answer).map_err(|e| broken(e.to_string()))?;
    let expected = if outcome == Ok(Answer::Data) { out.bytes.len() } else { 0 };
    if header.data != expected {
        return Err(broken(format!("received {} bytes, expected {expected}", header.data)));
    }
    frame::fill(stream, &mut out.bytes[..expected], Instant::now() + FRAME_DEADLINE)
        .map_err(Lost::Unanswered)?;
    Ok(outcome)
}
