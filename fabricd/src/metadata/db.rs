//! RocksDB as the tables of the state machine, and as the index of the shards on this node.
//!
//! What it has in memory it answers on the caller's thread. What needs the disk is asked in threads of its own, and waited
//! for only so long, as it may hang.

mod read;

use std::fs::File;
use std::io::Write as _;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use kos_copies::{Lead, SyncedNote};
use kos_core::numbers::UNSYNCED_MAX;
use kos_core::{Changes, Tables, keys};
use kos_rpc::ShardClient;
use kos_store::disk_queue::{DiskQueues, SYNC_LIMIT, WRITE_LIMIT};
use kos_store::{PlaceStatus, fault};
use kos_types::lease::ClientClock;
use kos_types::{Error, Kind, NodeId, Result, detection_time, lock, patience};
use rocksdb::{DB, ErrorKind, ReadOptions, WriteBatch, WriteOptions};
use rustix::fs::fstatvfs;

use super::copies::{Copies, make_room};
use super::election::HEARD;
use super::epochs::Epochs;
use super::far;
use super::options::options;
use super::recent::{Change, Recent};
use super::replica::Replica;
use super::rewritten::Rewritten;
use crate::metadata::extent_cache::ExtentCache;
use crate::sync::timed_lock::{Held, TimedLock};
use read::in_memory;

/// Where RocksDB has them.
const OLD_LOGS: &str = "archive";
/// With less room than this the disk may refuse the log's next append: others fill it, and tables and the log take some
/// 70 MiB at once.
const NEARLY_FULL_BYTES: u64 = 256 << 20;
/// Entries copied while nothing is changed.
const COPIED_AT_ONCE: usize = 512;
/// What RocksDB says of a full disk, after which it goes on by itself once there is room.
pub(super) const DISK_FULL: &str = "No space left";
/// For other machines to come back, without which nobody is answered.
const OTHERS_LIMIT: Duration = Duration::from_secs(40);
/// Between looks whether they are.
const LOOK: Duration = Duration::from_millis(20);
/// What is written to find out whether the disk takes anything.
const TRIAL_BYTES: usize = 1 << 20;

/// A sync that may begin.
pub(crate) struct Syncing {
    _quiet: Option<Held>,
}

/// Whose thread appends a change to the log, which may hang with the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    /// The caller's while the disk is quick: another thread would cost a small change more than the append.
    Caller,
    /// One of the disk's, so that the caller waits for it only so long.
    DiskQueue,
}

/// The database of one node.
pub(crate) struct Db {
    own: Arc<Own>,
    dir: PathBuf,
    dir_file: File,
    /// Held while a change is written.
    changing: TimedLock,
    queues: DiskQueues,
    /// To disks of new copies.
    copying: DiskQueues,
    /// To read what is in memory.
    in_memory: ReadOptions,
    /// Copies that stayed behind, and why: until somebody tells of them.
    left: Mutex<Vec<(PathBuf, Error)>>,
}

/// What a question to the disk refers to.
struct Own {
    db: Log,
    /// This machine leads several that have copies.
    lead: Option<Lead>,
    /// The same tables in other directories.
    copies: Copies,
    /// What was asked of it lately.
    recent: Recent,
    maps: ExtentCache,
    rewritten: Rewritten,
    /// The last change was refused, or may have been, or the next one may be. Taken back by whoever has the held.
    refused: AtomicBool,
    /// Something in the tables cannot be read.
    damaged: AtomicBool,
    /// Errors of flushes and compactions that were seen.
    errors: AtomicU64,
    /// A sync has failed that nobody waited for any more.
    lost: AtomicBool,
    /// The last change that is known to be stable here and in the copies.
    stable: AtomicU64,
    /// Another machine has gone on with a copy.
    is_over: AtomicBool,
    /// Called when a change is in force that was given up.
    late: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

/// RocksDB, and how far its log was synced.
enum Log {
    Own(DB, SyncedNote),
    /// Other machines have copies, which are changed in the same steps.
    Led(Arc<kos_copies::Tables>),
}

impl Deref for Log {
    type Target = DB;

    fn deref(&self) -> &DB {
        match self {
            Self::Own(db, _) => db,
            Self::Led(tables) => tables.db(),
        }
    }
}

impl Log {
    /// All changes up to this one are stable.
    fn reached(&self, upto: u64) {
        if let Self::Own(_, note) = self {
            note.reached(upto);
        }
    }
}

impl Own {
    fn append(&self, changes: Vec<Change>) -> Result<()> {
        let (mut batch, mut files) = (WriteBatch::default(), Vec::new());
        for (key, value) in &changes {
            // The changes of one file follow each other.
            files.extend(keys::mapped(key).filter(|ino| files.last() != Some(ino)));
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        let copied = self.copies.any().then(|| batch.data().to_vec());
        let append = || {
            fault::at(fault::TABLES_WRITE).map_err(|e| Error::io("metadata: write", &e))?;
            let write =
                |batch| self.db.write_opt(batch, &WriteOptions::default()).map_err(io("metadata: write"));
            match &self.lead {
                Some(lead) => lead.write(batch, write)?,
                None => write(batch)?,
            }
            fault::at(fault::TABLES_WRITTEN).map_err(|e| Error::io("metadata: written", &e))
        };
        let changing = self.rewritten.begin(&files, &changes);
        let appended = self.recent.change(changes, || self.maps.change(&files, append));
        self.rewritten.end(&files, changing, appended.is_ok());
        match (&appended, copied) {
            (_, None) => {}
            (Ok(()), Some(batch)) => self.copies.tell(&batch),
            (Err(e), Some(_)) => self.copies.lose_all(e),
        }
        self.refused.fetch_or(appended.is_err(), Ordering::Relaxed);
        appended
    }

    /// The same error, where something is damaged noted for good.
    fn seen(&self, step: &'static str, e: &rocksdb::Error) -> Error {
        if let Log::Led(tables) = &self.db {
            tables.note_error(e);
        }
        self.damaged.fetch_or(e.kind() == ErrorKind::Corruption, Ordering::Relaxed);
        io(step)(e.clone())
    }
}

/// What is told of a change that was given up, and of those behind it.
pub(crate) fn unanswered(e: Error) -> Error {
    let what = "metadata: the disk does not answer; the request may still take effect";
    if e.kind() == Kind::TimedOut { Error::new(Kind::Io, what) } else { e }
}

pub(super) fn io(step: &'static str) -> impl Fn(rocksdb::Error) -> Error {
    move |e| {
        // RocksDB tells a full disk, and a quota of the machine's own, only in words.
        let text = e.to_string();
        let is_full = [DISK_FULL, "quota exceeded"].iter().any(|words| text.contains(words));
        Error::new(if is_full { Kind::NoSpace } else { Kind::Io }, format!("{step}: {text}"))
    }
}

impl Db {
    /// Open or make the database in `dir`, which has these copies.
    pub(super) fn open(dir: &Path, copies: Copies) -> Result<Self> {
        // What it kept as a copy.
        match std::fs::remove_dir_all(dir.join(OLD_LOGS)) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                return Err(Error::io("metadata: old logs", &e));
            }
            _ => {}
        }
        let db = DB::open(&options(), dir).map_err(io("metadata: open"))?;
        let dir_file = File::open(dir).map_err(|e| Error::io("metadata: directory", &e))?;
        // What was replayed went to a table of its own, and is stable.
        let note = SyncedNote::begin(dir, db.latest_sequence_number())?;
        Ok(Self::of(dir, dir_file, Log::Own(db, note), copies, None))
    }

    /// The tables of a machine that leads others, which have copies.
    ///
    /// # Errors
    /// `Busy` while they are made anew; `Io`.
    pub(crate) fn lead(lead: Lead) -> Result<Self> {
        let tables = lead.tables()?;
        let dir = tables.dir().to_owned();
        let dir_file = File::open(&dir).map_err(|e| Error::io("metadata: directory", &e))?;
        let copies = Copies::new(dir.clone(), Epochs::default(), Vec::new(), (Vec::new(), true));
        Ok(Self::of(&dir, dir_file, Log::Led(tables), copies, Some(lead)))
    }

    fn of(dir: &Path, dir_file: File, db: Log, copies: Copies, lead: Option<Lead>) -> Self {
        let own = Own {
            db,
            lead,
            copies,
            recent: Recent::default(),
            maps: ExtentCache::default(),
            rewritten: Rewritten::default(),
            refused: AtomicBool::new(false),
            damaged: AtomicBool::new(false),
            errors: AtomicU64::new(0),
            lost: AtomicBool::new(false),
            stable: AtomicU64::new(0),
            is_over: AtomicBool::new(false),
            late: OnceLock::new(),
        };
        Self {
            own: Arc::new(own),
            dir: dir.to_path_buf(),
            dir_file,
            changing: TimedLock::default(),
            queues: DiskQueues::new("metadata"),
            copying: DiskQueues::new("copies"),
            in_memory: in_memory(),
            left: Mutex::default(),
        }
    }

    /// What was looked up lately.
    pub(crate) fn maps(&self) -> &ExtentCache {
        &self.own.maps
    }

    /// # Errors
    /// `TimedOut` while the disk does not answer; `Io` once another machine has gone on.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_over() {
            return Err(Error::new(Kind::Io, "metadata: another machine has become the leader"));
        }
        self.queues.check()
    }

    /// How the disk is. Asked from time to time: it is here that a change on its caller's thread is found to take too long.
    pub(crate) fn status(&self) -> PlaceStatus {
        self.queues.look(WRITE_LIMIT);
        let (silent_since, silences) = (self.queues.silent_since(), self.queues.silences());
        PlaceStatus { dir: self.dir.clone(), failed: None, silent_since, silences }
    }

    /// What is to be done when a change comes in force that was given up. Only the first call counts.
    pub(crate) fn when_late(&self, act: impl Fn() + Send + Sync + 'static) {
        let _ = self.own.late.set(Box::new(act));
    }

    /// Write all or none. In the operating system's hands when this returns, so that a killed
    /// process loses nothing; on stable storage after [`Self::sync`].
    ///
    /// # Errors
    /// `TimedOut` while the disk does not answer: nothing is written. `Io` and `NoSpace`: it may be written, or be later.
    pub(crate) fn write(&self, changes: impl IntoIterator<Item = Change>) -> Result<()> {
        self.write_by(By::DiskQueue, changes)
    }

    /// The same; where `by` says so, a caller may be held up for as long as the disk hangs.
    pub(crate) fn write_by(&self, by: By, changes: impl IntoIterator<Item = Change>) -> Result<()> {
        let changes = changes.into_iter().collect();
        let held = self.changing.take(|| self.check())?;
        self.append(by, held, changes).map(drop)
    }

    /// Append a change to the log. The held ends with the append, which may be long after this.
    fn append(&self, by: By, held: Held, changes: Vec<Change>) -> Result<Held> {
        if by == By::Caller && !self.queues.is_slow() {
            let _seen = self.queues.here();
            return self.own.append(changes).map(|()| held);
        }
        let own = Arc::clone(&self.own);
        let asked = self.queues.writes.ask(
            move || (own.append(changes), own, held),
            |(written, own, _turn)| {
                if let (Ok(()), Some(late)) = (written, own.late.get()) {
                    late();
                }
            },
        );
        let (written, _own, held) = asked?.wait_for(WRITE_LIMIT).map_err(unanswered)?;
        written.map(|()| held)
    }

    /// After a refused change, an error until one is taken: an empty one tells.
    pub(crate) fn take_changes_again(&self) -> Result<()> {
        self.taking_changes().map(drop)
    }

    /// The same; nothing is written while the answer lives.
    fn taking_changes(&self) -> Result<Held> {
        // Held to the end: who comes meanwhile waits for the answer, and does not take it for good.
        let held = self.changing.take(|| self.check())?;
        if !self.own.refused.load(Ordering::Relaxed) {
            return Ok(held);
        }
        let held = self.append(By::DiskQueue, held, Vec::new())?;
        self.own.refused.store(false, Ordering::Relaxed);
        Ok(held)
    }

    /// Whether a sync may begin now, which is as long as the answer lives. RocksDB takes a sync of a log that was refused an
    /// append for a failed one, and stops for good; once the disk has room it goes on by itself, with a log of its
    /// own. So where an append may be refused none is made while a sync is under way.
    ///
    /// # Errors
    /// While changes are refused.
    pub(crate) fn begin_sync(&self) -> Result<Syncing> {
        let quiet = self.taking_changes()?;
        let free = fstatvfs(&self.dir_file).map(|vfs| vfs.f_bavail.saturating_mul(vfs.f_frsize));
        // Where nobody can tell, it is.
        let is_nearly_full = free.map_or(true, |free| free < NEARLY_FULL_BYTES);
        Ok(Syncing { _quiet: is_nearly_full.then_some(quiet) })
    }

    /// Everything written before is on stable storage.
    ///
    /// # Errors
    /// `TimedOut` when the disk does not answer: it may become stable later. `Io` when nobody knows any more.
    pub(crate) fn sync(&self, begun: Syncing) -> Result<()> {
        fault::at(fault::LOG_SYNC).map_err(|e| Error::io("metadata: sync", &e))?;
        if fault::fsync_is_out() {
            return Ok(());
        }
        self.check()?;
        // Programs sync a file and then its directory: the second one finds nothing to do.
        let changes = self.own.db.latest_sequence_number();
        if changes == self.own.stable.load(Ordering::SeqCst) && !self.has_lost_sync() {
            return Ok(());
        }
        if let Some(lead) = &self.own.lead {
            lead.settle(true, SYNC_LIMIT)?;
            self.own.stable.fetch_max(changes, Ordering::SeqCst);
            return Ok(());
        }
        let copies = self.own.copies.begin_sync();
        let own = Arc::clone(&self.own);
        let sync = move || {
            let upto = own.db.latest_sequence_number();
            let synced = own.db.flush_wal(true).map_err(io("metadata: sync"));
            own.lost.fetch_or(synced.is_err(), Ordering::SeqCst);
            if synced.is_ok() {
                own.db.reached(upto);
            }
            // Also one that nobody waits for any more is under way until here.
            drop(begun);
            (synced, own)
        };
        let (synced, own) = self.queues.syncs.ask(sync, drop)?.wait_for(SYNC_LIMIT)?;
        synced?;
        if own.lost.load(Ordering::SeqCst) {
            return Err(Error::new(Kind::Io, "metadata: cannot sync, because an earlier sync failed"));
        }
        // One that too few machines hear has no copies left, and waits for them all the same.
        if !copies.is_empty() || self.is_cut_off() {
            self.leave(self.own.copies.end_sync(copies)?)?;
        }
        self.own.stable.fetch_max(changes, Ordering::SeqCst);
        Ok(())
    }

    /// Wait until other machines have the changes that were made so far, where they are to.
    ///
    /// # Errors
    /// `Io`: it may be done, or not.
    pub(crate) fn await_far(&self) -> Result<()> {
        if let Some(lead) = &self.own.lead {
            let left_open =
                |e: Error| Error::new(Kind::Io, format!("{}; the request may still take effect", e.step()));
            return lead.settle(false, detection_time(OTHERS_LIMIT)).map_err(left_open);
        }
        if !self.has_far() {
            return Ok(());
        }
        self.own.copies.await_far().and_then(|left| self.leave(left))
    }

    /// The cluster record, if this machine leads a cluster.
    pub(crate) fn cluster_record(&self) -> Option<Arc<kos_core::cluster::Record>> {
        self.own.lead.as_ref()?.record()
    }

    /// Wait until nobody can take back any more what the tables have now.
    ///
    /// # Errors
    /// `Io`: another machine may lead.
    pub(crate) fn await_shown(&self, clock: Option<ClientClock>) -> Result<()> {
        self.own.lead.as_ref().map_or(Ok(()), |lead| lead.settle_for(clock, detection_time(HEARD)))
    }

    /// Waits until it is certain that this machine still led when a client sent a message.
    ///
    /// # Errors
    /// `Io` or `TimedOut` if another machine may lead.
    pub(crate) fn confirm_lead_at(&self, clock: ClientClock) -> Result<()> {
        self.own.lead.as_ref().map_or(Ok(()), |lead| lead.confirm(clock, detection_time(HEARD)))
    }

    /// Whether other machines have the changes, too.
    pub(crate) fn has_far(&self) -> bool {
        self.own.lead.is_some() || self.own.copies.any_far()
    }

    /// Sync where a power cut could take more numbers than the next start skips.
    pub(crate) fn bound_loss(&self) -> Result<()> {
        let unsynced = self.own.db.latest_sequence_number() - self.own.stable.load(Ordering::SeqCst);
        if unsynced > UNSYNCED_MAX { self.sync_alone() } else { Ok(()) }
    }

    /// Go on without the copy of a node that is about to end.
    pub(crate) fn part(&self, node: NodeId) -> Result<()> {
        self.own.copies.part(node).and_then(|left| self.leave(left))
    }

    /// Go on without the copy in a directory of this machine, which is to go.
    pub(crate) fn part_from(&self, dir: &Path) -> Result<()> {
        self.own.copies.part_from(dir).and_then(|()| self.leave(Vec::new()))
    }

    /// These copies are gone on without. Where too few others are left they are waited for: new copies have everything.
    fn leave(&self, left: Vec<(PathBuf, Error)>) -> Result<()> {
        if left.iter().any(|(_, e)| e.kind() == Kind::NotPermitted) {
            self.end_lead();
        }
        lock(&self.left).extend(left);
        let until = Instant::now() + patience(OTHERS_LIMIT);
        while self.is_cut_off() && self.check().is_ok() {
            if Instant::now() > until {
                return Err(Error::new(
                    Kind::Io,
                    "metadata: too few of the machines with metadata replicas answer",
                ));
            }
            thread::sleep(LOOK);
        }
        self.check()
    }

    /// Whether too few other machines have the changes.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.own.copies.is_cut_off()
    }

    /// A node with a copy has answered what it was told then.
    pub(crate) fn heard_by(&self, node: NodeId, sent: Instant) {
        self.own.copies.heard_by(node, sent);
    }

    /// For how long no other machine can lead; zero where one may.
    pub(crate) fn leads_for(&self) -> Duration {
        if let Some(lead) = &self.own.lead {
            return lead.answers_for();
        }
        if self.is_over() { Duration::ZERO } else { self.own.copies.leads_for() }
    }

    /// Returns this machine's leadership of a Raft cluster, or `None` on any other node.
    pub(crate) fn leadership(&self) -> Option<&Lead> {
        self.own.lead.as_ref()
    }

    /// Whether any machine may be elected to lead.
    pub(crate) fn is_elected(&self) -> bool {
        self.own.lead.is_some()
    }

    /// Whether no other machine can lead now.
    pub(crate) fn leads(&self) -> bool {
        !self.leads_for().is_zero()
    }

    /// Wait until it is sure that no other machine leads now.
    ///
    /// # Errors
    /// `TimedOut` where one may.
    pub(crate) fn confirm_lead(&self) -> Result<()> {
        if let Some(lead) = &self.own.lead {
            return lead.settle(false, detection_time(HEARD));
        }
        let now = Instant::now();
        while self.is_over() || !self.own.copies.led_at(now) {
            if self.is_over() || now.elapsed() > patience(HEARD) {
                return Err(Error::new(
                    Kind::TimedOut,
                    "metadata: another machine may have become the leader",
                ));
            }
            thread::sleep(LOOK);
        }
        Ok(())
    }

    /// Another machine has gone on, or wanted to.
    pub(crate) fn end_lead(&self) {
        self.own.is_over.store(true, Ordering::Relaxed);
    }

    /// Whether that is so.
    pub(crate) fn is_over(&self) -> bool {
        self.own.is_over.load(Ordering::Relaxed)
    }

    /// The same, by whoever shares it with nobody.
    pub(crate) fn sync_alone(&self) -> Result<()> {
        self.sync(self.begin_sync()?)
    }

    /// Where copies are that are as these tables: directories, and names of nodes.
    pub(crate) fn copies(&self) -> Vec<PathBuf> {
        if let Some(record) = self.own.lead.as_ref().and_then(|lead| lead.record()) {
            return record.in_sync.iter().map(|node| node.name().into()).collect();
        }
        self.own.copies.dirs()
    }

    /// Copies that stayed behind since this was asked last, and why.
    pub(crate) fn take_left(&self) -> Vec<(PathBuf, Error)> {
        std::mem::take(&mut lock(&self.left))
    }

    /// Which first node this is, of those that went on with its tables.
    pub(crate) fn life(&self) -> u64 {
        self.own.copies.epochs().life
    }

    /// Where the tables are.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether something in the tables could not be read.
    pub(crate) fn is_damaged(&self) -> bool {
        self.own.damaged.load(Ordering::Relaxed)
    }

    /// Whether a sync has failed: nobody knows what is stable.
    pub(crate) fn has_lost_sync(&self) -> bool {
        self.own.lost.load(Ordering::SeqCst)
    }

    /// Why changes are refused, if they are; asked from time to time.
    pub(crate) fn refusal(&self) -> Option<Error> {
        // After a flush or compaction that failed RocksDB may refuse the next change.
        let errors = self.own.db.property_int_value("rocksdb.background-errors").ok().flatten().unwrap_or(0);
        if errors != self.own.errors.swap(errors, Ordering::Relaxed) {
            self.own.refused.store(true, Ordering::Relaxed);
        }
        if !self.own.refused.load(Ordering::Relaxed) {
            return None;
        }
        self.take_changes_again().err().filter(|e| e.kind() != Kind::TimedOut)
    }

    /// Whether the disk takes bytes and syncs them: then what is refused is refused by this process alone.
    pub(crate) fn disk_works(&self) -> bool {
        let path = self.dir.with_extension("trial");
        let write = move || {
            let mut file = File::create(&path)?;
            let written = file.write_all(&vec![1; TRIAL_BYTES]).and_then(|()| file.sync_all());
            std::fs::remove_file(&path).and(written)
        };
        self.queues
            .writes
            .ask(write, drop)
            .is_ok_and(|asked| asked.wait_for(WRITE_LIMIT).is_ok_and(|done| done.is_ok()))
    }

    /// Make a copy in `dir` while changes go on; `go_on` is asked between its parts. Answers whether it is whole.
    pub(crate) fn copy_to(&self, dir: &Path, go_on: impl Fn() -> bool) -> Result<bool> {
        self.copying.check()?;
        let (path, epochs) = (dir.to_owned(), self.own.copies.epochs());
        let make = move || make_room(&path, &epochs).and_then(|()| Replica::open(&path, false));
        self.fill(self.copying.writes.ask(make, drop)?.wait_for(WRITE_LIMIT)??, go_on)
    }

    /// The same on another node.
    pub(crate) fn copy_to_node(&self, node: Arc<ShardClient>, go_on: impl Fn() -> bool) -> Result<bool> {
        self.fill(far::begin(node, &self.own.copies.epochs())?, go_on)
    }

    fn fill(&self, replica: Replica, go_on: impl Fn() -> bool) -> Result<bool> {
        let replica = Arc::new(replica);
        self.own.copies.begin(&replica);
        let done = self.copy_all(&replica, go_on);
        if !matches!(done, Ok(true)) {
            self.own.copies.give_up(&replica);
        }
        done
    }

    /// It is told of each change already; what it was told too early is copied over as it is then.
    fn copy_all(&self, replica: &Arc<Replica>, go_on: impl Fn() -> bool) -> Result<bool> {
        let (mut from, end) = (Vec::new(), [u8::MAX]);
        while go_on() {
            replica.await_room(WRITE_LIMIT)?;
            // Whoever changes something meanwhile does not wait for the disk.
            self.scan(&from, &end, COPIED_AT_ONCE)?;
            let _nothing_changes = self.changing.take(|| self.check())?;
            let pairs = self.scan(&from, &end, COPIED_AT_ONCE)?;
            let mut batch = WriteBatch::default();
            pairs.iter().for_each(|(key, value)| batch.put(key, value));
            replica.tell(batch.data().to_vec());
            match pairs.last() {
                Some((last, _)) if pairs.len() == COPIED_AT_ONCE => from = [last.as_slice(), &[0]].concat(),
                _ => {
                    let last = replica.settle(WRITE_LIMIT)?;
                    // From here on its log is as that of these tables: they must not be set back further.
                    self.own.db.flush_wal(true).map_err(io("metadata: sync"))?;
                    self.own.copies.complete(replica, self.own.db.latest_sequence_number(), last)?;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// End with nothing left to replay: a damaged log is one of no consequence then. One of these `successors` is to lead then,
    /// if there are any.
    pub(crate) fn close(&self, successors: &[NodeId]) {
        if self.own.lead.is_some() {
            // The copy goes on, whoever leads.
            return;
        }
        // On a full disk the log stays, and is replayed.
        if let Err(e) = self.own.db.flush() {
            kos_types::log!(
                "fabricd: {}",
                io("metadata: the final flush failed, so the next start replays the log")(e)
            );
        }
        self.own.db.reached(self.own.db.latest_sequence_number());
        self.own.copies.close(successors);
    }

    /// End the copies, with nothing left to replay either.
    pub(crate) fn end_copies(&self) {
        self.own.copies.close(&[]);
    }
}

/// A command's changes and the shards' together.
pub(crate) fn join(changes: Changes, more: Vec<Change>) -> Vec<Change> {
    changes.into_iter().chain(more).collect()
}
