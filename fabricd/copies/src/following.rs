//! The follower side of replication: opens the local replica, and handles requests from the leader and other
//! peers.

use std::fs;
use std::path::Path;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::thread;
use std::time::Instant;

use kos_core::cluster::{Copy, Has, History, Replaced, Request, Task};
use kos_raft::{Position, Raft};
use kos_types::state_files::SITE;
use kos_types::{Error, Kind, NodeId, Result, lock, whole_file};

use crate::lineage::{ABANDONED, was_abandoned};
use crate::member::{Inner, LET_GO, PAUSE};
use crate::messages::{Answer, Envelope, Message, unpack};
use crate::summary::Report;
use crate::{Lineage, SyncedNote, Tables, anew, offline, set_aside};

/// The file that holds the ID of the boot in which the replica was last known to be up to date. If the boot
/// ID has changed, a power cut may have lost changes that were only in memory.
const SURE: &str = "sure-since";
/// Written instead of the boot ID at a clean shutdown. All changes are then on disk, so a reboot loses
/// nothing.
const ENDED: &[u8] = b"ended\n";

fn boot() -> Result<Vec<u8>> {
    fs::read("/proc/sys/kernel/random/boot_id").map_err(|e| Error::io("metadata: read the boot ID", &e))
}

fn write(dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    whole_file::write(dir, name, bytes).map_err(|e| Error::io(name, &e))
}

impl Inner {
    /// Loads the replica's history at startup, and determines whether the replica is up to date. A database
    /// without a history is adopted if `begins` is set, and is otherwise replaced by an empty replica.
    pub(crate) fn open_copy(&self, raft: &Raft, begins: bool) -> Result<()> {
        let tables = self.tables()?;
        let since = fs::read(self.dir.join(SURE)).unwrap_or_default();
        let boot = boot()?;
        let (is_known, history) = match tables.history()? {
            Some(history) => (true, history),
            None if begins => (true, tables.begin_history()?),
            None => (false, History::default()),
        };
        if !is_known {
            drop(tables);
            *self.tables.write().unwrap_or_else(PoisonError::into_inner) = None;
            anew::set_aside(&self.dir)?;
            let next = Tables::open(&anew::tables(&self.dir)?, &self.options)?;
            *self.tables.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(next));
        } else if history.last().number > 0 {
            anew::forget_old(&self.dir)?;
        }
        // An empty replica has lost nothing, unless the cluster state lists it as in sync, in which case its
        // data has disappeared.
        let was_in_sync = raft.record().is_some_and(|record| record.in_sync.contains(&self.own));
        let is_sure = if history.last().number == 0 { !was_in_sync } else { since == boot || since == ENDED };
        if !is_sure {
            kos_types::gone(fs::remove_file(self.dir.join(SURE))).map_err(|e| Error::io(SURE, &e))?;
        }
        if is_sure && since != boot {
            write(&self.dir, SURE, &boot)?;
        }
        let term = raft.record().map_or(0, |record| record.term(raft.term()));
        let mut state = lock(&self.state);
        state.copy = Copy::new(history, term, is_sure);
        state.rebooted.extend((!is_sure).then_some(self.own));
        Ok(())
    }

    /// Flushes the database so that the next start has no log to replay. If the replica is up to date, also
    /// records the clean shutdown.
    pub(crate) fn close(&self) -> Result<()> {
        let _nothing_changes = lock(&self.changing);
        self.tables()?.end()?;
        let is_sure = lock(&self.state).copy.has().is_sure;
        if is_sure { write(&self.dir, SURE, ENDED) } else { Ok(()) }
    }

    pub(crate) fn hear(&self, envelope: Envelope, data: &[u8]) -> Result<(Answer, Vec<u8>)> {
        let Envelope { cluster, from, message } = envelope;
        if self.record().is_some_and(|record| cluster != 0 && record.id != cluster) {
            return Err(Error::new(
                Kind::NotPermitted,
                "the sender belongs to a cluster that a recovery has replaced",
            ));
        }
        let answer = match message {
            Message::Raft(message) => Answer::Raft(self.raft().hear(&message)?),
            Message::Ask { term, request } => {
                // `settled` is the last change that the leader may have acknowledged. A leader that is not
                // serving yet sends `u64::MAX`, so its requests never update `followed_at`.
                let settled = if let Request::Add { settled, .. } = request { settled } else { u64::MAX };
                let acted = self.act(term, request, data, from)?;
                if acted.is_ok_and(|has| has.last.number >= settled && has.last.term == term) {
                    lock(&self.state).followed_at = Some(kos_raft::now());
                }
                acted.map_or_else(|replaced| Answer::Replaced(replaced.0), Answer::Has)
            }
            Message::Fetch(after) => {
                let (next, has) = {
                    let state = lock(&self.state);
                    (state.copy.next_for(after, u64::MAX), state.copy.has())
                };
                let Request::Add { after, mut last, settled } = next else {
                    return Ok((Answer::Next(next, has), Vec::new()));
                };
                let (data, upto) = self.tables()?.after(after.number, last.number)?;
                if upto == after.number && last != after {
                    self.cut_log(after.number);
                    let whole = Request::Replace(lock(&self.state).copy.history().clone());
                    return Ok((Answer::Next(whole, has), Vec::new()));
                }
                last.number = upto;
                return Ok((Answer::Next(Request::Add { after, last, settled }, has), data));
            }
            Message::Summary => return self.summary(),
            Message::Files if self.tables()?.is_damaged() => {
                return Err(Error::new(Kind::Io, "cannot resync from a damaged metadata replica"));
            }
            Message::Files => {
                self.tables()?.copy_to(&anew::make_room_to_give(&self.dir, from)?)?;
                Answer::Files(anew::given(&self.dir, from)?)
            }
            Message::Piece { name, at } => {
                return Ok((Answer::Done, anew::piece(&self.dir, from, &name, at)?));
            }
            Message::Keep => {
                write(&self.dir, SITE, data)?;
                Answer::Done
            }
            Message::Version => Answer::Version(kos_core::cluster::VERSION),
            Message::Reaches(nodes) => Answer::Reached(self.reaches(&nodes)),
        };
        Ok((answer, Vec::new()))
    }

    /// Builds a summary of this replica for a peer that is starting or running `kos recover`.
    pub(crate) fn summary(&self) -> Result<(Answer, Vec<u8>)> {
        let record = self.record().ok_or_else(|| {
            Error::new(Kind::NotFound, "this machine has not received the cluster state yet")
        })?;
        let (tables, last) = (self.tables()?, lock(&self.state).copy.has().last);
        // A damaged replica must still produce a summary, even if its lineage is unreadable.
        let lineage = tables
            .lineage()
            .or_else(|e| if tables.is_damaged() { Ok(Lineage::default()) } else { Err(e) })?;
        // List the set-aside replicas last. A resync sets the old replica aside before it publishes the new
        // one, so this order cannot miss both.
        let items = set_aside::list(&self.dir).map_err(|e| Error::io("list set-aside data", &e))?;
        let report = Report {
            lineage,
            has_abandoned: items.iter().any(|item| item.reason == ABANDONED),
            record: record.to_text()?,
            position: Position::read(&self.dir)?,
            last,
            changed: SyncedNote::changed(tables.dir()),
            is_damaged: tables.is_damaged(),
        };
        let site = match fs::read(self.dir.join(SITE)) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            read => read.map_err(|e| Error::io(SITE, &e))?,
        };
        Ok((Answer::Summary(report), site))
    }

    /// Records that the write-ahead log no longer contains the change that follows `after`. A replica that
    /// ends at `after` therefore needs a resync.
    pub(crate) fn cut_log(&self, after: u64) {
        lock(&self.state).copy.cut_log(after + 2);
    }

    /// Executes a request from the leader of `term` on the local replica. A resync downloads from `source`.
    /// Returns the replica's new status, or `Replaced` if a later term has started.
    pub(crate) fn act(
        &self,
        term: u64,
        mut request: Request,
        data: &[u8],
        source: NodeId,
    ) -> Result<std::result::Result<Has, Replaced>> {
        let _one: Option<MutexGuard<'_, ()>> = (request != Request::Sync).then(|| lock(&self.changing));
        let mut done = None;
        loop {
            let next = {
                let mut state = lock(&self.state);
                match state.copy.next(term, &request, done) {
                    Err(replaced) => return Ok(Err(replaced)),
                    Ok(None) => return Ok(Ok(state.copy.has())),
                    Ok(Some(task)) => task,
                }
            };
            match (next, &request) {
                (Task::Write, Request::Add { last, .. }) => {
                    self.tables()?.add(&unpack(data)?, last.number)?
                }
                (Task::WriteBeside, _) => request = Request::Replace(self.fetch(source)?),
                (Task::Exchange, Request::Replace(new)) => self.exchange(new)?,
                (Task::Sync(upto), _) => self.tables()?.sync(upto.number)?,
                (Task::Note, _) => write(&self.dir, SURE, &boot()?)?,
                (Task::Write | Task::Exchange, _) => {
                    return Err(Error::new(
                        Kind::Invalid,
                        "replication: received changes that do not match the request",
                    ));
                }
            }
            done = Some(next);
        }
    }

    /// Downloads the replica of `source` next to the local replica, and returns the download's history.
    fn fetch(&self, source: NodeId) -> Result<History> {
        offline::download(&self.dir, &self.options, |message| self.ask(source, message, &[], LET_GO))
    }

    /// Closes the local replica and replaces it with the downloaded replica, whose history is `new`.
    fn exchange(&self, new: &History) -> Result<()> {
        let last = lock(&self.state).copy.has().last;
        let (_, lineage) = Tables::last_change_in(&anew::downloaded(&self.dir), &self.options)?;
        let own = self.tables()?.lineage();
        let reason = own.map_or(true, |own| was_abandoned((last, own), (new, lineage))).then_some(ABANDONED);
        let old = self.tables.write().unwrap_or_else(PoisonError::into_inner).take();
        let until = Instant::now() + LET_GO;
        let mut old = old.ok_or_else(|| Error::new(Kind::Busy, "metadata: the replica is being resynced"))?;
        // If this machine was the leader, its metadata server may still hold the database. Wait for it to
        // drop its references.
        loop {
            match Arc::try_unwrap(old) {
                Ok(tables) => {
                    drop(tables);
                    break;
                }
                Err(shared) if Instant::now() < until => old = shared,
                Err(shared) => {
                    *self.tables.write().unwrap_or_else(PoisonError::into_inner) = Some(shared);
                    return Err(Error::new(
                        Kind::Busy,
                        "metadata: cannot replace the replica, because it is still in use",
                    ));
                }
            }
            thread::sleep(PAUSE);
        }
        let exchanged = anew::exchange(&self.dir, reason);
        // Reopen even if the swap failed, because either the old or the new database is then still complete.
        let tables = Tables::open(&anew::tables(&self.dir)?, &self.options)?;
        *self.tables.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(tables));
        exchanged
    }
}
