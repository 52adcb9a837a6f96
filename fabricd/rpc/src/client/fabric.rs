//! Implements the `Fabric` traits for `Client` by translating each call into a request.

use std::fs::File;
use std::time::Duration;

use kos_types::fabric::{self, Changed};
use kos_types::lease::Unkept;
use kos_types::{
    Access, Attr, Dirent, Error, ExtentMap, Fabric, FileLock, Ino, Job, JobId, JobTask, Kind, LockAnswer,
    Once, Op, Policy, Reply, Result, Seal, SessionId, Sharing, Snapshot, SpaceUsage, StripeId, lock,
};

use super::{Client, Gets, Opens, answer, unexpected};
use crate::kept::Question;
use crate::message::{Answer, Request};

impl Fabric for Client {
    fn propose(&self, op: Op) -> Result<Reply> {
        self.propose_with(op, None).map(|changed| changed.reply)
    }

    fn propose_in(&self, op: Op, _once: Option<Once>, dir: Ino, opens: Option<Access>) -> Result<Changed> {
        self.propose_with(op, Some((dir, opens)))
    }

    fn sync(&self) -> Result<()> {
        self.ask(&Request::Sync).map(drop)
    }

    fn report_loss(&self, ino: Ino, reason: &str) -> Option<String> {
        let report = || answer!(Bytes, self.ask_once(&Request::ReportLoss(ino, reason.to_owned())));
        let path = report();
        let unreported = path
            .as_ref()
            .err()
            .map_or_else(String::new, |e| format!(" (could not be reported to the leader: {e})"));
        self.report("lost", &format!("inode {}: {reason}{unreported}", ino.0));
        path.ok().filter(|path| !path.is_empty()).map(|path| String::from_utf8_lossy(&path).into_owned())
    }

    fn is_unchanged_since(&self, fenced: SessionId, ino: Ino) -> Result<bool> {
        self.is_allowed(&Request::UnchangedSince(fenced, ino))
    }

    fn usage(&self) -> Result<SpaceUsage> {
        answer!(Usage, self.ask(&Request::Usage))
    }

    fn shared(&self) -> bool {
        true
    }

    fn on_unkept(&self, hear: Option<Unkept>) {
        self.keeping.on_unkept(hear);
    }

    fn while_kept(&self, attr: &Attr, act: &mut dyn FnMut(Duration)) {
        if self.keeping.with(|kept, now| kept.lacks_only_attr(now, attr)) {
            // Fetch the attributes into the cache. If that fails, `act` is simply not called.
            drop(self.ask(&Request::Attr(attr.ino)));
        }
        self.keeping.while_kept(attr, act);
    }
}

impl fabric::Files for Client {
    fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Attr> {
        self.attributes(&Request::Lookup(parent, name.to_vec()))
    }

    fn reopened(&self) {
        self.close_inherited();
    }

    fn attr(&self, ino: Ino) -> Result<Attr> {
        self.attributes(&Request::Attr(ino))
    }

    fn parent(&self, dir: Ino) -> Result<Ino> {
        answer!(Ino, self.ask(&Request::Parent(dir)))
    }

    fn list(&self, dir: Ino, after: u64, max: usize) -> Result<Vec<Dirent>> {
        let max = u32::try_from(max).unwrap_or(u32::MAX);
        answer!(Entries, self.ask(&Request::List { dir, after, max }))
    }

    fn readlink(&self, ino: Ino) -> Result<Vec<u8>> {
        self.bytes(&Request::Readlink(ino))
    }

    fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        self.bytes(&Request::Xattr(ino, name.to_vec()))
    }

    fn xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        answer!(Names, self.ask(&Request::Xattrs(ino)))
    }

    fn policy(&self, ino: Ino) -> Result<Policy> {
        answer!(Policy, self.ask(&Request::Policy(ino)))
    }

    fn sharing(&self, ino: Ino) -> Result<Sharing> {
        answer!(Sharing, self.ask(&Request::Sharing(ino)))
    }

    fn sharing_in(&self, dir: Ino) -> Result<Sharing> {
        answer!(Sharing, self.ask_as(&Request::Sharing(dir), Question::sharing_in(dir)))
    }

    fn extents(&self, ino: Ino, off: u64, len: u64) -> Result<ExtentMap> {
        answer!(Extents, self.ask(&Request::Extents { ino, off, len }))
    }

    fn snapshots(&self) -> Result<Vec<Snapshot>> {
        answer!(Snapshots, self.ask(&Request::Snapshots))
    }

    fn open(&self, ino: Ino, access: Access) -> Result<Attr> {
        self.open_file(ino, access)
    }

    fn close(&self, ino: Ino, access: Access) {
        self.close_file(ino, access);
    }
}

impl fabric::Stripes for Client {
    fn reserve(&self, ino: Ino, bytes: u64, grows: u64) -> Result<()> {
        self.reserve_room(ino, bytes, grows)
    }

    fn release(&self, ino: Ino, bytes: u64) {
        self.release_room(ino, bytes);
    }

    fn write_stripe(&self, policy: Policy, data: &[u8]) -> Result<StripeId> {
        if let Ok(stripe) = self.scatter(policy, data) {
            return Ok(stripe);
        }
        let request = Request::WriteStripe(policy);
        answer!(Stripe, self.exchange(&request, data, &mut Gets::default(), self.options.patience))
    }

    fn drop_stripe(&self, stripe: StripeId) {
        // If the request fails, the leader discards the uncommitted stripe after a timeout.
        drop(self.ask_once(&Request::DropStripe(stripe)));
    }

    fn read_stripe(&self, stripe: StripeId, at: u64, out: &mut [u8]) -> Result<()> {
        if self.gather(stripe, at as usize, out).is_ok() {
            return Ok(());
        }
        let len = u32::try_from(out.len()).map_err(|_| Error::new(Kind::Invalid, "read: too long"))?;
        let (request, mut out) =
            (Request::ReadStripe { stripe, at, len }, Gets { bytes: out, ..Gets::default() });
        let read = self.exchange(&request, b"", &mut out, self.options.patience);
        match read.inspect_err(|_| self.keeping.with(|kept, _| kept.forget_extents()))? {
            Answer::Data => Ok(()),
            other => Err(unexpected(&other)),
        }
    }
}

impl fabric::Locks for Client {
    fn test_lock(&self, ino: Ino, lock: &FileLock) -> Result<Option<FileLock>> {
        answer!(Lock, self.ask(&Request::TestLock(ino, *lock)))
    }

    fn set_lock(&self, ino: Ino, wanted: &FileLock, wait: Option<u64>) -> Result<LockAnswer> {
        // Record an unlock locally first, so that the range is not restored on a new leader even if this
        // request fails.
        if wanted.kind.is_none() && !lock(&self.locks).release(ino, *wanted) {
            return Ok(LockAnswer::Granted);
        }
        if wanted.kind.is_some() && lock(&self.locks).is_suspended() {
            return Ok(LockAnswer::Waiting);
        }
        self.take_lock(&Request::SetLock(ino, *wanted, wait), ino, wanted)
    }

    fn keep_lock(&self, ino: Ino, held: &FileLock) -> Result<LockAnswer> {
        self.take_lock(&Request::KeepLock(ino, *held), ino, held)
    }

    fn locks_held(&self, ino: Ino, owner: u64, flock: bool) -> Vec<FileLock> {
        lock(&self.locks).of(ino, owner, flock)
    }

    fn suspend_session(&self) -> Option<SessionId> {
        self.suspend()
    }

    fn reclaim_locks(&self, lose: fabric::LoseLocks<'_>) -> Result<()> {
        self.reclaim(lose)
    }

    fn cancel_lock(&self, request: u64) -> Result<()> {
        self.ask(&Request::CancelLock(request)).map(drop)
    }

    fn locks_changed(&self, seen: u64, wait: Duration) -> Result<u64> {
        answer!(Count, self.ask(&Request::LocksChanged { seen, wait }))
    }
}

impl Client {
    /// Sends a lock request, and records a granted lock so that it can be restored after a failover.
    fn take_lock(&self, request: &Request, ino: Ino, wanted: &FileLock) -> Result<LockAnswer> {
        let leased = *lock(&self.leased);
        let ask = || answer!(LockSet, self.ask(request));
        let answer = match ask() {
            // The session was fenced. The mount retries a lock in its next session, and replays an unlock
            // after reclaiming its locks.
            Err(e) if e.kind() == Kind::Fenced && matches!(request, Request::SetLock(..)) => {
                return Ok(if wanted.kind.is_some() { LockAnswer::Waiting } else { LockAnswer::Granted });
            }
            answer => answer?,
        };
        if answer == LockAnswer::Granted {
            lock(&self.locks).confirm(ino, wanted);
        }
        if answer == LockAnswer::Granted && wanted.kind.is_some() {
            let mut locks = lock(&self.locks);
            // The session was lost while the response was in flight, so the granted lock is no longer valid.
            if leased.is_some() && (leased != *lock(&self.leased) || locks.is_suspended()) {
                return Ok(LockAnswer::Waiting);
            }
            locks.note(ino, *wanted);
        }
        Ok(answer)
    }
}

impl fabric::Jobs for Client {
    fn job(&self, id: JobId) -> Result<Job> {
        answer!(Job, self.ask(&Request::Job(id)))
    }

    fn job_spec(&self, id: JobId) -> Result<Vec<u8>> {
        self.bytes(&Request::JobSpec(id))
    }

    fn job_tasks(&self, id: JobId, from: u32, max: usize) -> Result<Vec<JobTask>> {
        let max = u32::try_from(max).unwrap_or(u32::MAX);
        answer!(JobTasks, self.ask(&Request::JobTasks(id, from, max)))
    }

    fn job_why(&self, id: JobId) -> Result<String> {
        String::from_utf8(self.bytes(&Request::JobWhy(id))?)
            .map_err(|_| Error::new(Kind::Io, "job: why: not UTF-8"))
    }

    fn job_of(&self, dir: Ino) -> Result<Option<JobId>> {
        answer!(JobOf, self.ask(&Request::JobOf(dir)))
    }

    fn jobs_changed(&self, seen: u64, wait: Duration) -> Result<u64> {
        answer!(Count, self.ask(&Request::JobsChanged { seen, wait }))
    }
}

impl fabric::Copies for Client {
    fn seal(&self, ino: Ino) -> Option<Seal> {
        lock(&self.held).get(&(ino, Access::Read))?.seal
    }

    fn want_copy(&self, ino: Ino) {
        // The request is only a hint. If it fails, the file's second open triggers the caching.
        drop(self.ask_once(&Request::WantCopy(ino)));
    }

    fn lend_copy(&self, ino: Ino) -> Option<File> {
        let term = lock(&self.session).map(|had| had.term)?;
        lock(&self.held).entry((ino, Access::Read)).and_modify(|open| open.asked = true);
        // Record the borrowed copy before requesting it, so that a new leader learns of it if a failover
        // happens meanwhile.
        if !lock(&self.loans).begin(ino, term) {
            return None;
        }
        let mut out = Gets::default();
        let file = match self.exchange(&Request::LendCopy(ino), b"", &mut out, Duration::ZERO) {
            Ok(Answer::Copy(true)) => out.file.map(File::from),
            Ok(Answer::Near(seal)) => self.copies.whole(seal).inspect(|_| lock(&self.loans).note_near(seal)),
            _ => None,
        };
        if file.is_none() {
            lock(&self.loans).end(ino);
        }
        file
    }

    fn read_copy(&self, ino: Ino, off: u64, out: &mut [u8]) -> bool {
        let asked = |open: &mut Opens| Some((open.seal?, std::mem::replace(&mut open.asked, true)));
        let known = lock(&self.held).get_mut(&(ino, Access::Read)).and_then(asked);
        // Skip files in snapshots. They carry the live file's seal, but having them open does not prevent the
        // live file from being unsealed.
        let known = known.filter(|(seal, _)| seal.ino == ino && self.copies.may_be());
        let Some((seal, asked)) = known else { return false };
        if !asked {
            // Without FUSE passthrough no cached copy has been requested yet. Request one, so that the leader
            // knows that this machine reads the file.
            drop(self.ask_once(&Request::LendCopy(ino)));
        }
        let read = self.copies.read(seal, off, out);
        // Discard the result if the file was closed during the read, or if its seal changed with a new
        // session.
        let is_same = self.seal(ino) == Some(seal);
        if !is_same {
            self.copies.close(seal);
        }
        read && is_same
    }

    fn return_copy(&self, ino: Ino) {
        let travelled = lock(&self.loans).end(ino);
        if travelled {
            // Ignore a failure: a new server is told only about the copies that are still borrowed.
            drop(self.ask_once(&Request::ReturnCopy(ino)));
        }
    }
}
