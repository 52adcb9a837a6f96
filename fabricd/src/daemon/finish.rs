//! When a first node goes on as one of several machines that keep a record. Earlier programs know of none, and there is no way back
//! to them: so a cluster that they began waits for `kos upgrade --finish`, or for a week.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use fabricd::{Node, Programs, Upgrade};
use kos_rpc::disks::LOCK;
use kos_rpc::{Cluster, Member, site};
use kos_types::state_files::NEW_CLUSTER;
use kos_types::{Error, Kind, NodeId, Result, gone, lock, whole_file};

/// After all machines had this program.
const WEEK: Duration = Duration::from_hours(7 * 24);
/// Between two times that they are asked which they have.
const PERIOD: Duration = Duration::from_secs(5);

/// What is known of the other machines.
#[derive(Debug, Clone, Default)]
struct Seen {
    programs: Programs,
    /// Since when none has an older program.
    since: Option<Instant>,
}

impl Seen {
    fn then(&self, programs: Programs, now: Instant) -> Self {
        // One that falls silent had this program before.
        let begins = programs.silent.is_empty().then_some(now);
        Self { since: self.since.or(begins).filter(|_| programs.older.is_empty()), programs }
    }

    /// Until it is finished by itself.
    fn left(&self, now: Instant) -> Option<Duration> {
        self.since.map(|since| WEEK.saturating_sub(now.saturating_duration_since(since)))
    }
}

/// Of one first node.
#[derive(Debug)]
pub(crate) struct Finish {
    state: PathBuf,
    /// It runs on a machine that joined another one, whose place it has taken.
    is_beside: bool,
    /// None without other machines, and once nothing more is to come of it.
    seen: Mutex<Option<Seen>>,
    looked: Mutex<Option<Instant>>,
}

/// Those on other machines.
pub(super) fn far(cluster: &Cluster) -> impl Iterator<Item = &Member> {
    cluster.members.iter().filter(|member| member.state.is_none())
}

/// Records the first join of a standalone node: its cluster is new, so there is no upgrade to finish.
pub(super) fn note(state: &Path) -> Result<()> {
    whole_file::write(state, NEW_CLUSTER, b"").map_err(|e| Error::io(NEW_CLUSTER, &e))?;
    note_finished(state)
}

/// Nobody goes back from now on.
fn note_finished(state: &Path) -> Result<()> {
    whole_file::write(state, site::FINISHED, b"").map_err(|e| Error::io(site::FINISHED, &e))
}

fn names(nodes: &[u16]) -> String {
    nodes.iter().map(|&node| NodeId(node).name()).collect::<Vec<_>>().join(", ")
}

impl Finish {
    /// Of the daemon that begins with this state.
    pub(super) fn new(state: &Path, is_beside: bool) -> Result<Self> {
        // The one before did not get so far.
        gone(fs::remove_file(state.join(site::ALIKE))).map_err(|e| Error::io(site::ALIKE, &e))?;
        let silent: Vec<u16> = far(&Cluster::of(state)?).map(|member| member.id).collect();
        let is_open = !silent.is_empty() && !state.join(site::FINISHED).exists();
        let seen = Seen { programs: Programs { silent, ..Programs::default() }, since: None };
        Ok(Self {
            state: state.to_owned(),
            is_beside,
            seen: Mutex::new(is_open.then_some(seen)),
            looked: Mutex::default(),
        })
    }

    fn is_asked(&self) -> bool {
        self.state.join(site::FINISHED).exists()
    }

    /// Somebody wants it.
    pub(super) fn ask(&self) -> Result<()> {
        match self.status() {
            None => return Ok(()),
            Some(Upgrade { older, .. }) if older.is_empty() => note_finished(&self.state)?,
            Some(Upgrade { older, .. }) => {
                return Err(Error::new(Kind::Busy, format!("an older program runs on {}", names(&older))));
            }
        }
        *lock(&self.looked) = None;
        Ok(())
    }

    /// While it is not finished.
    pub(super) fn status(&self) -> Option<Upgrade> {
        let seen = lock(&self.seen);
        let (seen, finishes) = (seen.as_ref()?, self.is_asked());
        let Programs { older, silent, .. } = seen.programs.clone();
        Some(Upgrade {
            older,
            silent,
            seconds_left: seen.left(Instant::now()).map(|left| left.as_secs()),
            finishes,
        })
    }

    /// The same for people.
    pub(super) fn remark(&self) -> Option<String> {
        let Upgrade { older, silent, seconds_left, finishes } = self.status()?;
        Some(match seconds_left {
            _ if !older.is_empty() => {
                format!("an older program runs on {}: type kos upgrade there", names(&older))
            }
            _ if finishes && silent.is_empty() => "the upgrade is being finished".to_owned(),
            _ if finishes => {
                format!("the upgrade is finished once there is an answer from {}", names(&silent))
            }
            None => {
                format!("the upgrade is not finished: nobody knows which program runs on {}", names(&silent))
            }
            Some(left) => format!(
                "machines may go back to the program before for {} h; to have any of them lead, and no way back: kos upgrade --finish",
                left.div_ceil(3600)
            ),
        })
    }

    /// Whether it is time to [look](Self::look) again.
    pub(super) fn is_due(&self) -> bool {
        lock(&self.looked).is_none_or(|looked| looked.elapsed() >= PERIOD)
    }

    /// See how the others are. Answers whether this daemon is to end now for a node that is alike them; `may_be` says that it has
    /// nothing which such a one lacks.
    pub(super) fn look(&self, node: &Node, may_be: bool) -> Result<bool> {
        let (now, cluster) = (Instant::now(), Cluster::of(&self.state)?);
        *lock(&self.looked) = Some(now);
        let members: Vec<Member> = far(&cluster).cloned().collect();
        let may_be = may_be && cluster.members.len() == members.len() + usize::from(self.is_beside);
        if members.is_empty() && !self.is_beside || self.is_asked() && !may_be {
            *lock(&self.seen) = None;
            return Ok(false);
        }
        let mut programs = Programs::of(&self.state, &members)?;
        // Nobody waits for one that was drained.
        let may_go: Vec<_> =
            node.others().into_iter().filter(|other| other.may_go).map(|other| other.id.0).collect();
        programs.silent.retain(|node| !may_go.contains(node));
        let is_safe = programs.older.is_empty() && !programs.may_split;
        let seen = lock(&self.seen).clone().unwrap_or_default().then(programs, now);
        if seen.left(now).is_some_and(|left| left.is_zero()) && !self.is_asked() {
            note_finished(&self.state)?;
        }
        *lock(&self.seen) = Some(seen);
        if !(self.is_asked() && may_be && is_safe && self.is_free() && node.leads()) {
            return Ok(false);
        }
        node.events()
            .add("cluster", "this machine is now a cluster member; any member can become the leader");
        whole_file::write(&self.state, site::ALIKE, b"").map_err(|e| Error::io(site::ALIKE, &e))?;
        Ok(true)
    }

    /// Whether no `kos` is about to change something here: what follows a hand-over needs its lock.
    fn is_free(&self) -> bool {
        self.is_beside || File::open(self.state.join(LOCK)).is_ok_and(|lock| lock.try_lock().is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_week_begins_when_all_have_said_that_they_have_this_program() {
        let (day, start) = (WEEK / 7, Instant::now());
        let said = |older: &[u16], silent: &[u16]| Programs {
            older: older.to_vec(),
            silent: silent.to_vec(),
            may_split: false,
        };
        let seen = Seen::default().then(said(&[3], &[]), start);
        assert_eq!(seen.left(start + WEEK), None);
        let seen = seen.then(said(&[], &[3]), start + day);
        assert_eq!(seen.left(start + day), None, "it may have the old one still");
        let seen = seen.then(said(&[], &[]), start + 2 * day).then(said(&[], &[2]), start + 3 * day);
        assert_eq!(
            (seen.left(start + 3 * day), seen.left(start + 10 * day)),
            (Some(6 * day), Some(Duration::ZERO))
        );
        let seen = seen.then(said(&[2], &[]), start + 4 * day).then(said(&[], &[]), start + 5 * day);
        assert_eq!(seen.left(start + 5 * day), Some(WEEK), "one went back");
    }
}
