//! The asking end: a fabric whose other half is behind a socket, and may be away for a while.

mod copies;
mod fabric;
mod opens;
mod room;
mod scattered;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Access, Attr, Error, Ino, Kind, LockAnswer, Op, Result, SessionId, Time, lock};
use serde::Serialize;

use self::copies::Copies;
use self::opens::Opens;
use self::room::Room;
use self::scattered::Nodes;
use crate::address::Address;
use crate::frame;
use crate::greeting::{self, Greeting, Speech};
use crate::held::Held;
use crate::keeping::Keeping;
use crate::kept::Question;
use crate::leases::refused;
use crate::limits::{ANSWER_DEADLINE, CLIENT_CONNECTIONS_MAX, FRAME_DEADLINE, LOCKS_TOLD_MAX};
use crate::loans::Loans;
use crate::message::{
    Answer, Claim, ClientId, ControlInfo, Hello, Outcome, Request, Welcome, decode, encode,
};
use crate::stream::Stream;

/// Between tries to connect.
const CONNECT_PAUSE: Duration = Duration::from_millis(50);
/// For the first connection, which was let in before, to begin to tell what is open.
const FIRST_LIMIT: Duration = Duration::from_millis(200);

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
    /// The one whose leases the mount holds. In another one nothing is changed that needs them.
    leased: Mutex<Option<SessionId>>,
    pool: Mutex<Pool>,
    returned: Condvar,
    /// Opens that the server knows of, to be told again to one that has forgotten.
    held: Mutex<HashMap<(Ino, Access), Opens>>,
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

/// A session that a server gave.
#[derive(Clone, Copy)]
struct Had {
    claim: Claim,
    /// What proves that it is its own.
    proof: u128,
    /// The server's.
    term: u64,
}

/// Which server knows what is open here.
#[derive(Default)]
struct Told {
    /// This client's number there, and the server's term.
    server: Option<(ClientId, u64)>,
    is_telling: bool,
}

/// Numbers of proposals, from 1.
#[derive(Default)]
struct Proposals {
    last: u64,
    /// Those without an answer yet.
    waiting: BTreeSet<u64>,
}

#[derive(Default)]
struct Pool {
    idle: Vec<Connection>,
    /// Those in use, by their numbers, with the server's term.
    asked: BTreeMap<u64, (u64, Stream)>,
    /// Idle ones, and those in use.
    open: usize,
    /// The number of the last connection.
    last: u64,
    /// Connections that broke in the middle of something, and that the server has not been told of.
    lost: Vec<u64>,
    /// The last connection before the last one broke: the server heard of that only by later ones.
    told_after: u64,
}

pub(crate) struct Connection {
    pub(crate) stream: Stream,
    /// The session it belongs to.
    pub(crate) claim: Claim,
    /// The server's.
    pub(crate) term: u64,
    pub(crate) number: u64,
    since: Instant,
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

/// Why a connection was not made.
#[derive(Debug)]
pub enum Refused {
    /// Nobody listens; a server may come.
    Nobody(String),
    /// A server may get room.
    ForNow(String),
    /// Another try is of no use.
    ForGood(Error),
}

impl Refused {
    /// What a server's refusal means.
    pub(crate) fn of(kind: Kind, why: String) -> Self {
        match kind {
            Kind::NotPermitted | Kind::Invalid => Self::ForGood(Error::new(kind, why)),
            _ => Self::ForNow(why),
        }
    }

    /// What went wrong on the way to another machine, or with who it is.
    pub(crate) fn by_network(e: &io::Error) -> Self {
        if e.kind() == ErrorKind::InvalidData {
            let what = format!("one of the two is not of this cluster ({e}); to belong to it: kos join");
            return Self::ForGood(Error::new(Kind::NotPermitted, what));
        }
        Self::ForNow(e.to_string())
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("options", &self.options).finish_non_exhaustive()
    }
}

fn away(why: impl fmt::Display) -> Error {
    Error::new(Kind::Io, why.to_string())
}

/// Whether it changes bytes or names, of which others may have the leases by now.
const fn needs_leases(request: &Request) -> bool {
    let Request::Propose { op, .. } = request else { return false };
    match op {
        Op::Commit { .. } | Op::Punch { .. } | Op::Clone { .. } => true,
        Op::Create { .. } | Op::Link { .. } | Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename { .. } => {
            true
        }
        Op::SetAttr { set, .. } => set.size.is_some(),
        _ => false,
    }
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

/// Connect and greet, with the first message; each answer may take as long as `patience`. Also says whether that went out: a
/// server without room has its answer ready and listens to nothing.
pub(crate) fn open<M: Serialize>(
    server: &Address,
    (speech, first): (Speech, &M),
    patience: Duration,
) -> std::result::Result<(Stream, io::Result<()>), Refused> {
    let stream = server.connect()?;
    let for_now = |e: io::Error| {
        if stream.is_remote() { Refused::by_network(&e) } else { Refused::ForNow(e.to_string()) }
    };
    stream.set_read_timeout(Some(patience)).map_err(for_now)?;
    let first = encode(first).map_err(Refused::ForGood)?;
    let said = greeting::send(&stream, speech).and_then(|()| frame::send(&stream, &first, b""));
    match greeting::receive(&stream, Instant::now() + FRAME_DEADLINE).map_err(for_now)? {
        Greeting::Known(heard) if heard == speech => Ok((stream, said)),
        // It has no room, and did not hear who asks.
        Greeting::Known(_) => Err(Refused::ForNow("it lets nobody in now".to_owned())),
        Greeting::Other(how) => {
            let why = format!("the daemon cannot be asked: {how}: install both anew, umount and mount again");
            Err(Refused::ForGood(Error::new(Kind::Io, why)))
        }
    }
}

impl Client {
    /// Connect, waiting for a server for at most `wait`.
    ///
    /// # Errors
    /// `Io` when nobody answers; `NotPermitted`.
    pub fn connect(options: Options, wait: Duration) -> Result<Self> {
        let state = options.server.as_machine().map(|machine| machine.identity().state());
        let client = Self {
            copies: Copies::new(state),
            options,
            number: Mutex::new(new_number()?),
            born: OnceLock::new(),
            session: Mutex::default(),
            leased: Mutex::default(),
            pool: Mutex::default(),
            returned: Condvar::new(),
            held: Mutex::default(),
            told: Mutex::default(),
            was_told: Condvar::new(),
            locks: Mutex::default(),
            loans: Mutex::default(),
            proposals: Mutex::default(),
            nodes: Nodes::new(),
            keeping: Keeping::default(),
            rooms: Mutex::default(),
        };
        client.lend(Instant::now() + wait)?.give_back();
        Ok(client)
    }

    /// The session it has now, and the term of whoever gave it.
    ///
    /// # Errors
    /// `Io` when it has none.
    pub fn session(&self) -> Result<(Claim, u64)> {
        let had = lock(&self.session).map(|had| (had.claim, had.term));
        had.ok_or_else(|| away("no session"))
    }

    /// The same, for who holds leases of it from now on, and nothing of those before.
    ///
    /// # Errors
    /// `Io` when it has none.
    pub fn lease_session(&self) -> Result<(Claim, u64)> {
        self.session().inspect(|(claim, _)| *lock(&self.leased) = Some(claim.session))
    }

    /// Have another session: what the present one holds is lost.
    ///
    /// # Errors
    /// `Io` when nobody answers.
    pub fn renew_session(&self) -> Result<()> {
        *lock(&self.number) = new_number()?;
        *lock(&self.session) = None;
        self.hang_up();
        self.lend(Instant::now())?.give_back();
        Ok(())
    }

    /// A connection that is for leases.
    pub(crate) fn connect_for_leases(&self) -> std::result::Result<Connection, Refused> {
        let connection = self.connect_once()?;
        let request = encode(&Request::Leases).map_err(Refused::ForGood)?;
        match talk(&connection.stream, &request, b"", &mut Gets::default()) {
            Ok(Ok(Answer::Done)) => Ok(connection),
            Ok(other) => Err(Refused::ForGood(refused(&other))),
            Err(Lost::Unsent(e) | Lost::Unanswered(e)) => Err(Refused::ForNow(e.to_string())),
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
        let message = encode(request)?;
        if message.len() > crate::limits::MESSAGE_BYTES_MAX {
            return Err(Error::new(Kind::TooLarge, "rpc: the request is too long"));
        }
        let until = Instant::now() + patience;
        let mut asked_in = None;
        loop {
            let lent = self.lend(until)?;
            let Some(Connection { stream, claim, number, .. }) = &lent.connection else {
                return Err(away("a connection without a socket"));
            };
            // Another session does not know whether it was done in the first.
            if matches!(request, Request::Propose { .. }) && asked_in.is_some_and(|first| first != *claim) {
                lent.give_back();
                return Err(away("the session ended meanwhile: it may have been done or not"));
            }
            // A connection may get the next session before the mount hears that its own has ended.
            if needs_leases(request) && lock(&self.leased).is_some_and(|leased| leased != claim.session) {
                lent.give_back();
                return Err(away("the session was lost, and its leases with it"));
            }
            let (claim, number) = (*claim, *number);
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
                            "the daemon went away ({e}): it may have been done or not"
                        )));
                    }
                    if Instant::now() > until {
                        return Err(away(format!("the daemon does not answer: {e}")));
                    }
                    if over {
                        asked_in = asked_in.or(Some(claim));
                    }
                }
            }
        }
    }

    fn hang_up(&self) {
        lock(&self.pool).close_idle(|_| true);
    }

    /// A connection broke. What was sent over it may still be on its way: the server is told to do nothing of it before
    /// anything is sent again.
    pub(crate) fn lose(&self, number: u64) {
        let mut pool = lock(&self.pool);
        pool.lost.push(number);
        pool.told_after = pool.last;
        // The others of the same server are gone too; those that are not cost nothing.
        pool.close_idle(|_| true);
    }

    /// Close what nobody has needed for long: a server has room for many mounts that rest.
    pub(crate) fn tidy(&self) {
        lock(&self.pool).close_idle(|connection| connection.since.elapsed() > FRAME_DEADLINE);
        self.nodes.tidy();
    }

    fn lend(&self, until: Instant) -> Result<Lent<'_>> {
        let mut pool = lock(&self.pool);
        loop {
            if let Some(connection) = pool.idle.pop() {
                return Ok(pool.lend(self, connection));
            }
            if pool.open < CLIENT_CONNECTIONS_MAX {
                pool.open += 1;
                break;
            }
            if Instant::now() > until + ANSWER_DEADLINE {
                return Err(Error::new(Kind::TimedOut, "rpc: every connection is in use"));
            }
            pool =
                self.returned.wait_timeout(pool, ANSWER_DEADLINE).unwrap_or_else(PoisonError::into_inner).0;
        }
        drop(pool);
        let connection = self.connect_until(until).inspect_err(|_| {
            lock(&self.pool).open -= 1;
            self.returned.notify_one();
        })?;
        Ok(lock(&self.pool).lend(self, connection))
    }

    fn connect_until(&self, until: Instant) -> Result<Connection> {
        loop {
            match self.connect_once() {
                Ok(connection) => return Ok(connection),
                Err(Refused::ForGood(e)) => return Err(e),
                Err(Refused::Nobody(why) | Refused::ForNow(why))
                    if Instant::now() + CONNECT_PAUSE > until =>
                {
                    let server = &self.options.server;
                    return Err(away(format!("no daemon answers at {server} ({why}); start it: kos up")));
                }
                Err(Refused::Nobody(_) | Refused::ForNow(_)) => thread::sleep(CONNECT_PAUSE),
            }
        }
    }

    fn connect_once(&self) -> std::result::Result<Connection, Refused> {
        let for_now = |e: io::Error| Refused::ForNow(e.to_string());
        let asked_as = *lock(&self.number);
        let (number, lost) = {
            let mut pool = lock(&self.pool);
            pool.last += 1;
            (pool.last, pool.lost.clone())
        };
        let hello = Hello {
            client: asked_as,
            number,
            lost: lost.clone(),
            claim: lock(&self.session).map(|had| (had.claim, had.proof)),
            lent: lock(&self.loans).all(),
            locks: lock(&self.locks).all().into_iter().take(LOCKS_TOLD_MAX).collect(),
            dir: self.options.dir.clone(),
            source: self.options.source.clone(),
        };
        let (stream, said) = open(&self.options.server, (Speech::Mount, &hello), ANSWER_DEADLINE)?;
        let mut message = Vec::new();
        let welcome = match frame::receive(&stream, &mut message) {
            Ok(Some(_)) => {
                decode::<std::result::Result<Welcome, (Kind, String)>>(&message).map_err(Refused::ForGood)?
            }
            Ok(None) => return Err(Refused::ForNow("it closed the connection".to_owned())),
            Err(e) => return Err(for_now(e)),
        };
        let welcome = welcome.map_err(|(kind, why)| Refused::of(kind, why))?;
        said.map_err(for_now)?;
        lock(&self.pool).lost.retain(|number| !lost.contains(number));
        if *self.born.get_or_init(|| welcome.born) != welcome.born {
            let why = "another filesystem is behind the socket now: unmount, and mount that one";
            return Err(Refused::ForGood(Error::new(Kind::Io, why)));
        }
        {
            // A session that was given up since is not taken again.
            let number = lock(&self.number);
            if *number != asked_as {
                return Err(Refused::ForNow("the session was given up".to_owned()));
            }
            let Welcome { claim, proof, term, .. } = welcome;
            let before = lock(&self.session).replace(Had { claim, proof, term });
            if before.is_some_and(|before| before.claim.session != claim.session) {
                lock(&self.locks).lose();
            }
            if before.is_some_and(|before| before.term != term) {
                lock(&self.pool).end_before(term);
                // The connection of leases may not know yet, and this leader may be of a build that does not wait for it.
                self.keeping.with(|kept, _| kept.give_up());
            }
        }
        if let Some(machine) = self.options.server.as_machine() {
            machine.knows(welcome.nodes);
        }
        if !welcome.kept {
            lock(&self.loans).forgotten(welcome.term);
        }
        self.tell_what_is_open(&stream, (asked_as, welcome.term), welcome.fresh)?;
        let (claim, term) = (welcome.claim, welcome.term);
        Ok(Connection { stream, claim, term, number, since: Instant::now() })
    }

    /// Have a server know what is open here: the first connection tells it. Where that broke off, or nobody heard that it was the
    /// first, this client has another number from then on.
    fn tell_what_is_open(
        &self,
        stream: &Stream,
        server: (ClientId, u64),
        is_first: bool,
    ) -> std::result::Result<(), Refused> {
        let done = if is_first {
            lock(&self.told).is_telling = true;
            let done = self.open_again(stream);
            let mut told = lock(&self.told);
            told.is_telling = false;
            if done.is_ok() {
                told.server = Some(server);
            }
            drop(told);
            self.was_told.notify_all();
            done
        } else {
            let lacks = |told: &Told| told.server != Some(server);
            let wait = |told, limit, is_awaited: &dyn Fn(&Told) -> bool| {
                let waited = self.was_told.wait_timeout_while(told, limit, |told| is_awaited(told));
                waited.unwrap_or_else(PoisonError::into_inner).0
            };
            // The first one may be about to.
            let told = wait(lock(&self.told), FIRST_LIMIT, &lacks);
            let told = wait(told, ANSWER_DEADLINE, &|told| lacks(told) && told.is_telling);
            if lacks(&told) { Err("it was not told what is open".to_owned()) } else { Ok(()) }
        };
        if done.is_err() {
            let mut number = lock(&self.number);
            if *number == server.0 {
                *number = new_number().map_err(Refused::ForGood)?;
            }
        }
        done.map_err(Refused::ForNow)
    }

    /// Tell a server that knows nothing of it what is open here.
    fn open_again(&self, stream: &Stream) -> std::result::Result<(), String> {
        let held: Vec<_> = {
            let mut held = lock(&self.held);
            held.values_mut().for_each(|open| open.has_spare = false);
            held.retain(|_, open| open.times > 0);
            held.iter().map(|(&of, open)| (of, open.times)).collect()
        };
        for ((ino, access), times) in held {
            let request = encode(&Request::Open(ino, access, times)).map_err(|e| e.to_string())?;
            match talk(stream, &request, b"", &mut Gets::default()) {
                // Another session: the seal may be another one, too.
                Ok(Ok(Answer::Opened(_, seal))) => {
                    lock(&self.held).entry((ino, access)).and_modify(|open| open.seal = seal);
                    lock(&self.loans).reopened(ino, seal);
                }
                // An inode that is gone answers so when it is used.
                Ok(_) => {}
                Err(Lost::Unsent(e) | Lost::Unanswered(e)) => return Err(e.to_string()),
            }
        }
        for (ino, lock) in lock(&self.locks).all() {
            let request = encode(&Request::KeepLock(ino, lock)).map_err(|e| e.to_string())?;
            match talk(stream, &request, b"", &mut Gets::default()) {
                Ok(Ok(Answer::LockSet(LockAnswer::Granted))) => {}
                // Another mount was faster.
                Ok(other) => kos_types::log!("kos-rpc: a lock on inode {} is lost: {other:?}", ino.0),
                Err(Lost::Unsent(e) | Lost::Unanswered(e)) => return Err(e.to_string()),
            }
        }
        Ok(())
    }
}

fn new_number() -> Result<ClientId> {
    let mut random = [0; 16];
    let urandom = std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut random));
    urandom.map_err(|e| Error::io("session number", &e))?;
    Ok(ClientId(u128::from_le_bytes(random)))
}

impl Pool {
    fn lend<'a>(&mut self, client: &'a Client, connection: Connection) -> Lent<'a> {
        let number = connection.number;
        self.asked.insert(number, (connection.term, connection.stream.clone()));
        Lent { client, number, connection: Some(connection) }
    }

    /// Another server is there: those before it answer nothing more, and a machine without power would never say so.
    fn end_before(&self, term: u64) {
        for (_, stream) in self.asked.values().filter(|(of, _)| *of != term) {
            // It may be closed already.
            drop(stream.shutdown(std::net::Shutdown::Both));
        }
    }

    fn close_idle(&mut self, which: impl Fn(&Connection) -> bool) {
        let before = self.idle.len();
        self.idle.retain(|connection| !which(connection));
        self.open -= before - self.idle.len();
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
        return Err(broken(format!("{} bytes where {expected} were asked for", header.data)));
    }
    frame::fill(stream, &mut out.bytes[..expected], Instant::now() + FRAME_DEADLINE)
        .map_err(Lost::Unanswered)?;
    Ok(outcome)
}

/// A connection while it is in use; dropped, it is closed.
struct Lent<'a> {
    client: &'a Client,
    number: u64,
    connection: Option<Connection>,
}

impl Lent<'_> {
    /// It works: for the next request.
    fn give_back(mut self) {
        let connection = self.connection.take();
        let mut pool = lock(&self.client.pool);
        let connection = connection.filter(|connection| connection.number > pool.told_after);
        pool.open += usize::from(connection.is_some());
        pool.idle.extend(connection.map(|connection| Connection { since: Instant::now(), ..connection }));
    }
}

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        let mut pool = lock(&self.client.pool);
        pool.open -= 1;
        pool.asked.remove(&self.number);
        drop(pool);
        self.client.returned.notify_one();
    }
}
