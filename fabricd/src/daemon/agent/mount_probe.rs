//! Whether the mount answers in which jobs find their files.

use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use kos_fuse::probe::{Answer, Question};
use kos_types::{Error, Kind, Result};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// Between two questions.
const PERIOD: Duration = Duration::from_secs(5);
/// One that says nothing for so long, although the leader is there, hangs.
const SILENT: Duration = Duration::from_secs(15);
/// An error may be of a moment when nobody led.
const ERRORS: u32 = 2;
const POLL: Duration = Duration::from_millis(1);
/// An answer is good enough for so long to begin a job: another one comes at its end.
const FRESH: Duration = Duration::from_millis(100);
/// A number that no later mount has, from Linux 6.8 on.
const MNT_ID_UNIQUE: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// What tells a mount from the next one at its place: its device and number.
type Identity = (u32, u64);

pub(super) struct MountProbe {
    dir: PathBuf,
    asked: Option<(Question, Instant)>,
    /// When it last answered.
    answered: Option<Instant>,
    errors: u32,
    /// The mount that running jobs began with.
    used: Option<Identity>,
}

impl MountProbe {
    pub(super) const fn new(dir: PathBuf) -> Self {
        Self { dir, asked: None, answered: None, errors: 0, used: None }
    }

    /// See whether it answers, as is known since a few seconds.
    ///
    /// # Errors
    /// Why no job can run there.
    pub(super) fn look(&mut self) -> Result<()> {
        if self.answered.is_some_and(|answered| answered.elapsed() < PERIOD) {
            return Ok(());
        }
        self.ask(Duration::ZERO)
    }

    /// The same now, if that is known within `limit`.
    ///
    /// # Errors
    /// As [`Self::look`].
    pub(super) fn ask(&mut self, limit: Duration) -> Result<()> {
        let began = Instant::now();
        loop {
            let answer = self.hear().map_err(|e| Error::io("agent: cannot check the mount", &e))?;
            if self.note(answer)? || (answer.is_none() && began.elapsed() >= limit) {
                return Ok(());
            }
            if answer.is_none() {
                thread::sleep(POLL);
            }
        }
    }

    /// A job is about to begin, perhaps `beside` others.
    ///
    /// # Errors
    /// As [`Self::look`].
    pub(super) fn before_job(&mut self, beside: bool, limit: Duration) -> Result<()> {
        if !beside {
            self.used = self.identity();
        }
        if self.answered.is_some_and(|answered| answered.elapsed() < FRESH) {
            Ok(())
        } else {
            self.ask(limit)
        }
    }

    /// A job has ended. It may not have noticed that its writes failed.
    ///
    /// # Errors
    /// Where the mount that it began with is dead, or has made way for another.
    pub(super) fn after_job(&mut self, limit: Duration) -> Result<()> {
        if self.asked.is_some() {
            // That answer may be from before. One that is dead keeps nobody waiting.
            self.ask(Duration::ZERO)?;
        }
        if self.asked.is_none() {
            self.ask(limit)?;
        }
        let other =
            || Error::new(Kind::Io, format!("{} was remounted while jobs were using it", self.dir.display()));
        (self.identity() == self.used).then_some(()).ok_or_else(other)
    }

    /// The mount is not asked.
    fn identity(&self) -> Option<Identity> {
        let found = statx(CWD, &self.dir, AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID | MNT_ID_UNIQUE);
        found.ok().map(|found| (found.stx_dev_minor, found.stx_mnt_id))
    }

    /// Whether it ever did.
    pub(super) const fn has_answered(&self) -> bool {
        self.answered.is_some()
    }

    /// The leader is away, and the mount waits for it: that says nothing of the mount.
    pub(super) fn excuse(&mut self) {
        self.errors = 0;
        self.asked.iter_mut().for_each(|(_, since)| *since = Instant::now());
    }

    /// What was answered, once it is.
    fn hear(&mut self) -> io::Result<Option<Answer>> {
        let (mut question, since) = match self.asked.take() {
            Some(asked) => asked,
            None => (Question::ask(&self.dir)?, Instant::now()),
        };
        let answer = question.answer()?;
        self.asked = answer.is_none().then_some((question, since));
        Ok(answer)
    }

    /// Whether it answers, as far as that says it.
    fn note(&mut self, answer: Option<Answer>) -> Result<bool> {
        match answer {
            Some(Answer::Fuse) => {
                (self.answered, self.errors) = (Some(Instant::now()), 0);
                return Ok(true);
            }
            Some(_) => self.errors += 1,
            None => {}
        }
        let is_silent = self.asked.as_ref().is_some_and(|(_, since)| since.elapsed() > SILENT);
        if self.errors < ERRORS && !is_silent {
            return Ok(false);
        }
        let what = format!("{} is not responding; start kosfs with `kos up`", self.dir.display());
        Err(Error::new(Kind::Io, what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_where_nothing_is_mounted_does_not_answer() {
        let mut probe = MountProbe::new("/kos".into());
        assert_eq!(probe.note(None), Ok(false));
        assert_eq!(
            [Answer::Other, Answer::Fuse, Answer::Other].map(|said| probe.note(Some(said))),
            [Ok(false), Ok(true), Ok(false)]
        );
        let why = probe.note(Some(Answer::Other)).expect_err("it is no mount of ours");
        assert!(why.to_string().contains("/kos is not responding"), "{why}");
    }
}
