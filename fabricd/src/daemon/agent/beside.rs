//! An agent beside its daemon, which goes on for as long as the mount may: whatever becomes of the daemon, nobody else begins
//! what it runs. In a cluster another machine may take the daemon's place: there it has a lease, as all others.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kos_fuse::probe::{Answer, Question};
use kos_rpc::{Cluster, site};
use kos_types::{Error, Kind, Result};
use rustix::io::Errno;

/// Between two questions to a mount without a daemon.
const PERIOD: Duration = Duration::from_secs(5);

pub(super) struct Beside {
    state: PathBuf,
    mount: PathBuf,
    question: Option<Question>,
    asked: Option<Instant>,
}

impl Beside {
    /// The daemon that listens there.
    pub(super) fn new(socket: &Path, mount: PathBuf) -> Self {
        let state = socket.parent().map_or_else(PathBuf::new, Path::to_owned);
        // At first the mount may be yet to come.
        Self { state, mount, question: None, asked: Some(Instant::now()) }
    }

    pub(super) fn state(&self) -> &Path {
        &self.state
    }

    /// Whether no other machine could lead. The file has one before that is given anything to lead by.
    pub(super) fn is_alone(&self) -> bool {
        let cluster = Cluster::of(&self.state);
        cluster.is_ok_and(|cluster| cluster.members.iter().all(|member| member.state.is_some()))
            && !self.state.join(site::JOINED).exists()
    }

    /// While no daemon answers, see whether the mount is there for the next one. Until that comes it says nothing, or that it is
    /// gone.
    ///
    /// # Errors
    /// `Stale` when it is gone, and with it the files of all that runs.
    pub(super) fn look_at_mount(&mut self, is_away: bool) -> Result<()> {
        let failed = |e| Error::io("agent: cannot check the mount", &e);
        if !is_away {
            self.asked = None;
        }
        let is_due = is_away && self.asked.is_none_or(|asked| asked.elapsed() > PERIOD);
        if self.question.is_none() && is_due {
            self.question = Some(Question::ask(&self.mount).map_err(failed)?);
            self.asked = Some(Instant::now());
        }
        let answer = self.question.as_mut().map_or(Ok(None), Question::answer).map_err(failed)?;
        let Some(answer) = answer else { return Ok(()) };
        self.question = None;
        if is_away && (answer.is_dead() || matches!(answer, Answer::Other | Answer::Error(Errno::NOENT))) {
            return Err(Error::new(Kind::Stale, "the mount is gone, and no daemon has taken it over"));
        }
        Ok(())
    }
}
