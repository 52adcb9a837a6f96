//! The asking end: a fabric whose other half is behind a socket, and may be away for a while.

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

/// Whom a client asks, and as whom.
#[derive(Debug, Clone)]
pub struct Options {
    /// The server.
    pub server: Address,
    /// Where the fabric is shown: for those who look at the server.
    pub dir: String,
    /// What mount(8) shows as the source there.
    pub source: String,
    /// How long a request waits for a server that is away.
    pub patience: Duration,
}

/// The fabric behind a server.
pub struct Client {
    options: Options,
    /// Another one with each session that it asked for.
    number: Mutex<ClientId>,
    /// Birth of the root, as first met.
    born: OnceLock<Time>,
    /// The session it has; another one when it was away for too long.
    session: Mutex<Option<Had>>,
    /// The one whose leases and locks the mount holds. In another one nothing is done that needs them.
    leased: Mutex<Option<SessionId>>,
    pool: Mutex<Pool>,
    returned: Condvar,
    outage: Mutex<Outage>,
    /// Opens that the server knows of, to be told again to one that has forgotten.
    held: Mutex<HashMap<(Ino, Access), Opens>>,
    /// Those of them that an earlier process had.
    inherited: Mutex<Vec<(Ino, Access, u32)>>,
    told: Mutex<Told>,
    was_told: Condvar,
    /// Locks that the server knows of, likewise.
    locks: Mutex<Held>,
    /// Copies that it was lent, likewise.
    loans: Mutex<Loans>,
    /// Those of its own machine's node.
    copies: Copies,
    proposals: Mutex<Proposals>,
    /// To other machines.
    nodes: Nodes,
    /// Answers that need not be asked for again.
    pub(crate) keeping: Keeping,
    /// Of files with buffered writes.
    rooms: Mutex<HashMap<Ino, Room>>,
}

/// Where an answer's bytes go, and the file that came with it.
#[derive(Default)]
struct Gets<'a> {
    bytes: &'a mut [u8],
    file: Option<OwnedFd>,
}

/// How a connection ended in the middle of a request.
enum Lost {
    /// The server never had it whole.
    Unsent(io::Error),
    /// It may or may not have been done.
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

/// What an answer of one kind holds; one of another kind is an error.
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
    /// Connect, waiting for a server for at most `wait`.
    ///
    /// # Errors
    /// `Io` when nobody answers; `NotPermitted`.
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

    /// Contents of one.
    ///
    /// # Errors
    /// `NotFound`, `Io`.
    pub fn control(&self, path: &str) -> Result<Vec<u8>> {
        self.bytes(&Request::Control(path.to_owned()))
    }

    /// Write to one.
    ///
    /// # Errors
    /// As the file says; `Io`.
    pub fn write_control(&self, path: &str, bytes: &[u8]) -> Result<()> {
        self.ask(&Request::WriteControl(path.to_owned(), bytes.to_vec())).map(drop)
    }

    /// Tell the server of the calls that the mount has answered, if it is there.
    ///
    /// # Errors
    /// `NotFound` from one of an earlier build; `NotPermitted` for guests; `Io`.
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

    /// The mount is gone: the session ends now, and not only when it is missed for long.
    ///
    /// # Errors
    /// `Io` when nobody answers; the session then ends by itself.
    pub fn leave(&self) -> Result<()> {
        let left = self.ask_once(&Request::Leave);
        self.hang_up();
        left.map(drop)
    }

    /// The server's answer, from memory where it is kept.
    fn ask(&self, request: &Request) -> Result<Answer> {
        self.ask_as(request, Question::of(request))
    }

    /// The same, where it is kept as the answer to this question.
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

    /// The same, without waiting for a server that is away.
    fn ask_once(&self, request: &Request) -> Result<Answer> {
        self.exchange(request, b"", &mut Gets::default(), Duration::ZERO)
    }

    fn bytes(&self, request: &Request) -> Result<Vec<u8>> {
        answer!(Bytes, self.ask(request))
    }

    fn attributes(&self, request: &Request) -> Result<Attr> {
        answer!(Attr, self.ask(request))
    }

    /// Ask until it is answered, as often as that is safe and for as long as is allowed.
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

    /// Sets `asked_in` to the session in which the request was first sent without getting an answer.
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
            // It was in use while the client got another session.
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
            // A connection may get the next session before the mount hears that its own has ended.
            let is_other = || lock(&self.leased).is_some_and(|leased| leased != claim.session);
            if request.needs_leases() && (is_other() || lock(&self.locks).is_in_doubt()) {
                lent.give_back();
                // It is asked for again, in the session that the mount takes next.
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
                    // One that is only late may be under way still: not beside itself.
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

/// One request and its answer.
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
