//! Connection setup and session management. When the client reaches a server that does not know it, such as a
//! new leader, it restores its open files and locks there.

use std::io::{self, ErrorKind, Read};
use std::sync::PoisonError;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, LockAnswer, Result, lock};
use serde::{Deserialize, Serialize};

use super::{Client, Connection, Gets, Lost, away, talk};
use crate::address::Address;
use crate::frame;
use crate::greeting::{self, Greeting, Speech};
use crate::leases::refused;
use crate::limits::{ANSWER_DEADLINE, FRAME_DEADLINE, LOCKS_TOLD_MAX, MOUNT_VERSION};
use crate::message::{Answer, Claim, ClientId, Hello, Request, Welcome, decode, encode};
use crate::stream::Stream;

/// The delay between connection attempts.
const CONNECT_PAUSE: Duration = Duration::from_millis(50);
/// How long a new connection waits for the session's first connection to start restoring the open files.
const FIRST_LIMIT: Duration = Duration::from_millis(200);

/// A session that a server has granted to this client.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Had {
    pub(super) claim: Claim,
    /// The token with which a guest proves that it owns the session.
    proof: u128,
    /// The term of the leader that last confirmed the session.
    pub(super) term: u64,
}

/// Tracks which server has received this client's open files, locks and protocol version.
#[derive(Default)]
pub(super) struct Told {
    /// The client ID and leader term for which the open files and locks were last restored.
    pub(super) server: Option<(ClientId, u64)>,
    is_telling: bool,
    /// The term of the last server that was told this client's version, and whether it understood that.
    version: Option<(u64, bool)>,
}

/// Why a connection attempt failed, which determines whether to retry.
#[derive(Debug)]
pub enum Refused {
    /// No server is listening on the Unix socket. A server may start later.
    Nobody(String),
    /// A temporary failure, such as an overloaded or unreachable server.
    ForNow(String),
    /// A permanent failure, which a retry cannot fix.
    ForGood(Error),
}

impl Refused {
    /// Classifies a server's rejection as permanent or temporary.
    pub(crate) fn of(kind: Kind, why: String) -> Self {
        match kind {
            Kind::NotPermitted | Kind::Invalid => Self::ForGood(Error::new(kind, why)),
            _ => Self::ForNow(why),
        }
    }

    /// Classifies a network error. A TLS failure is permanent, and any other error is temporary.
    pub(crate) fn by_network(e: &io::Error) -> Self {
        if e.kind() == ErrorKind::InvalidData {
            let what = format!(
                "this machine and the server are not in the same cluster ({e}); run `kos join` to join it"
            );
            return Self::ForGood(Error::new(Kind::NotPermitted, what));
        }
        Self::ForNow(e.to_string())
    }
}

/// Connects, exchanges protocol preambles and sends the first message. `patience` becomes the read timeout.
/// The result of the send is returned separately, because an overloaded server rejects a client without
/// reading, and its rejection should still be read.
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
        // An overloaded server rejects the connection without reading which protocol the client wants.
        Greeting::Known(_) => Err(Refused::ForNow("the server is not accepting connections now".to_owned())),
        Greeting::Other(how) => {
            let why = format!(
                "the daemon is incompatible with this program: {how}; install the same \
                 version of both, then unmount and mount again"
            );
            Err(Refused::ForGood(Error::new(Kind::Io, why)))
        }
    }
}

impl Client {
    /// Returns the current session and the leader's term.
    ///
    /// # Errors
    /// `Io` if the client has no session.
    pub fn session(&self) -> Result<(Claim, u64)> {
        let had = lock(&self.session).map(|had| (had.claim, had.term));
        had.ok_or_else(|| away("no session"))
    }

    /// Returns the current session and the leader's term, and marks the session as the holder of the mount's
    /// leases. The caller must hold no leases from an earlier session.
    ///
    /// # Errors
    /// `Io` if the client has no session.
    pub fn lease_session(&self) -> Result<(Claim, u64)> {
        self.session().inspect(|(claim, _)| *lock(&self.leased) = Some(claim.session))
    }

    /// Abandons the current session, with its leases and locks, and opens a new session.
    ///
    /// # Errors
    /// `Io` if the server is unreachable.
    pub fn renew_session(&self) -> Result<()> {
        *lock(&self.number) = new_number()?;
        *lock(&self.session) = None;
        self.hang_up();
        self.lend(Instant::now())?.give_back();
        Ok(())
    }

    /// Opens a connection and switches it to the lease protocol.
    pub(crate) fn connect_for_leases(&self) -> std::result::Result<Connection, Refused> {
        let attempt = Instant::now();
        let connection = self.connect_once().inspect_err(|_| self.leader_missed(attempt))?;
        self.leader_reached();
        lock(&self.pool).leases = connection.number;
        let request = encode(&Request::Leases).map_err(Refused::ForGood)?;
        match talk(&connection.stream, &request, b"", &mut Gets::default()) {
            Ok(Ok(Answer::Done)) => Ok(connection),
            Ok(other) => Err(Refused::ForGood(refused(&other))),
            Err(Lost::Unsent(e) | Lost::Unanswered(e)) => Err(Refused::ForNow(e.to_string())),
        }
    }

    pub(super) fn connect_until(&self, until: Instant) -> Result<Connection> {
        loop {
            match self.connect_once() {
                Ok(connection) => return Ok(connection),
                Err(Refused::ForGood(e)) => return Err(e),
                Err(Refused::Nobody(why) | Refused::ForNow(why))
                    if Instant::now() + CONNECT_PAUSE > until || self.gives_up() =>
                {
                    let server = &self.options.server;
                    return Err(away(format!(
                        "no daemon answers at {server} ({why}); start it with `kos up`"
                    )));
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
            Ok(None) => return Err(Refused::ForNow("the server closed the connection".to_owned())),
            Err(e) => return Err(for_now(e)),
        };
        let welcome = welcome.map_err(|(kind, why)| Refused::of(kind, why))?;
        said.map_err(for_now)?;
        lock(&self.pool).lost.retain(|number| !lost.contains(number));
        if *self.born.get_or_init(|| welcome.born) != welcome.born {
            let why = "the server now serves a different filesystem; unmount and mount again";
            return Err(Refused::ForGood(Error::new(Kind::Io, why)));
        }
        {
            // Do not adopt a session that another thread abandoned during the handshake.
            let number = lock(&self.number);
            if *number != asked_as {
                return Err(Refused::ForNow("the session was abandoned".to_owned()));
            }
            let Welcome { claim, proof, term, .. } = welcome;
            let before = lock(&self.session).replace(Had { claim, proof, term });
            if before.is_some_and(|before| before.claim.session != claim.session) {
                lock(&self.locks).suspend(None);
            }
            if before.is_some_and(|before| before.term != term) {
                lock(&self.pool).end_in_flight(|other| other != term);
                // Drop the cache now. The lease connection may not have noticed the failover yet, and a
                // leader of an older version applies changes without waiting for it.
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
        let known = lock(&self.told).version.filter(|(of, _)| *of == term);
        let is_understood =
            known.map_or_else(|| self.tell_version(&stream, term), |(_, is_understood)| Ok(is_understood));
        let takes_clock = is_understood.map_err(Refused::ForNow)? && stream.is_remote();
        Ok(Connection { stream, claim, term, number, takes_clock, since: Instant::now() })
    }

    /// Returns whether the server understands this client's version. A leader of version 1 answers that the request is invalid,
    /// and treats the mount as one of its own version.
    fn tell_version(&self, stream: &Stream, term: u64) -> std::result::Result<bool, String> {
        let request = encode(&Request::Version(MOUNT_VERSION)).map_err(|e| e.to_string())?;
        let answer = talk(stream, &request, b"", &mut Gets::default());
        let is_understood = answer.map_err(|(Lost::Unsent(e) | Lost::Unanswered(e))| e.to_string())?.is_ok();
        lock(&self.told).version = Some((term, is_understood));
        Ok(is_understood)
    }

    /// Ensures that the server knows this client's open files and locks. The session's first connection
    /// restores them, and other connections wait for it. If that fails or never starts, the client picks a
    /// new ID, so that the next connection starts over.
    fn tell_what_is_open(
        &self,
        stream: &Stream,
        server: (ClientId, u64),
        is_first: bool,
    ) -> std::result::Result<(), Refused> {
        let done = if is_first {
            lock(&self.told).is_telling = true;
            let done = self.tell_version(stream, server.1).and_then(|_| self.open_again(stream));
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
            // The first connection may not have started the restore yet.
            let told = wait(lock(&self.told), FIRST_LIMIT, &lacks);
            let told = wait(told, ANSWER_DEADLINE, &|told| lacks(told) && told.is_telling);
            if lacks(&told) {
                Err("the list of open files has not been sent to the server yet".to_owned())
            } else {
                Ok(())
            }
        };
        if done.is_err() {
            let mut number = lock(&self.number);
            if *number == server.0 {
                *number = new_number().map_err(Refused::ForGood)?;
            }
        }
        done.map_err(Refused::ForNow)
    }

    /// Registers this client's open files and locks with a server that does not know them.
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
                // The file may have been unsealed or resealed between the sessions.
                Ok(Ok(Answer::Opened(_, seal))) => {
                    lock(&self.held).entry((ino, access)).and_modify(|open| open.seal = seal);
                    lock(&self.loans).reopened(ino, seal);
                }
                // Ignore an error response. A deleted inode reports its error when it is next used.
                Ok(_) => {}
                Err(Lost::Unsent(e) | Lost::Unanswered(e)) => return Err(e.to_string()),
            }
        }
        for (ino, lock) in lock(&self.locks).all() {
            let request = encode(&Request::KeepLock(ino, lock)).map_err(|e| e.to_string())?;
            match talk(stream, &request, b"", &mut Gets::default()) {
                Ok(Ok(Answer::LockSet(LockAnswer::Granted))) => {}
                // Another mount acquired a conflicting lock first.
                Ok(other) => kos_types::log!("kos-rpc: a lock on inode {} is lost: {other:?}", ino.0),
                Err(Lost::Unsent(e) | Lost::Unanswered(e)) => return Err(e.to_string()),
            }
        }
        Ok(())
    }
}

pub(super) fn new_number() -> Result<ClientId> {
    let mut random = [0; 16];
    let urandom = std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut random));
    urandom.map_err(|e| Error::io("session number", &e))?;
    Ok(ClientId(u128::from_le_bytes(random)))
}
