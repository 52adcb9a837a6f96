//! Access to a machine's replica, and to those of its peers, while the machine takes no part in replication.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use kos_core::cluster::{At, History, Record};
use kos_raft::Position;
use kos_types::state_files::TABLES;
use kos_types::{Error, NodeId, Result};
use rocksdb::Options;

use crate::member::{LET_GO, unexpected};
use crate::messages::{Answer, Envelope, Message, decode, encode};
use crate::summary::{Report, Summary};
use crate::{Network, SyncedNote, Tables, anew, damage, set_aside};

/// The timeout for requesting a peer's replica summary.
const SURVEY_LIMIT: Duration = Duration::from_secs(2);

/// A replica that has not started replication yet, and can therefore be inspected, set aside or replaced.
pub struct Offline<'a> {
    /// This machine's node ID.
    pub own: NodeId,
    /// The directory that holds the replica and the Raft state.
    pub dir: &'a Path,
    /// How RocksDB opens the replica.
    pub options: &'a Options,
    /// The transport to the other machines.
    pub network: &'a dyn Network,
}

impl std::fmt::Debug for Offline<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Offline").field("own", &self.own).field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl Offline<'_> {
    fn ask(&self, node: NodeId, message: Message, limit: Duration) -> Result<(Answer, Vec<u8>)> {
        let envelope = encode(&Envelope { cluster: 0, from: self.own, message })?;
        let (answer, data) = self.network.ask(node, &envelope, &[], limit)?;
        Ok((decode(&answer)?, data))
    }

    /// Asks all other machines in `record` about their replicas. A machine that does not answer, runs release 0.1.0, or belongs
    /// to neither this cluster nor a successor is left out.
    #[must_use]
    pub fn survey(&self, record: &Record) -> Vec<Summary> {
        let ask = |node: NodeId| {
            let (Answer::Summary(report), site) = self.ask(node, Message::Summary, SURVEY_LIMIT).ok()? else {
                return None;
            };
            let Report { record, position, last, lineage, changed, is_damaged, .. } = report;
            let record = Record::of_text(&record).ok()?;
            Some(Summary { node, record, position, last, lineage, changed, is_damaged, site })
        };
        thread::scope(|scope| {
            let others = record.there().map(|(node, _)| node).filter(|node| *node != self.own);
            let asked: Vec<_> = others.map(|node| scope.spawn(move || ask(node))).collect();
            let answers = asked.into_iter().filter_map(|asked| asked.join().ok().flatten());
            answers.filter(|peer| peer.record.clusters().contains(&record.id)).collect()
        })
    }

    /// Describes the machine's own replica without changing it. A replica that cannot be opened counts as damaged.
    ///
    /// # Errors
    /// `Io` if the Raft log cannot be read.
    pub fn summary(&self, record: Record) -> Result<Summary> {
        let tables = self.dir.join(TABLES);
        let read = Tables::last_change_in(&tables, self.options);
        let is_damaged = self.is_damaged() || read.is_err() && tables.exists();
        let (last, lineage) = read.unwrap_or_default();
        Ok(Summary {
            node: self.own,
            record,
            position: Position::read(self.dir)?,
            is_damaged,
            last,
            lineage,
            changed: SyncedNote::changed(&tables),
            site: Vec::new(),
        })
    }

    /// Whether damage was found in the machine's replica.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.dir.join(TABLES).join(damage::MARK).exists()
    }

    /// Keeps using a damaged replica, because no peer has a better one. The next scrub finds the damage again.
    ///
    /// # Errors
    /// `Io`.
    pub fn keep_damaged(&self) -> Result<()> {
        let removed = kos_types::gone(fs::remove_file(self.dir.join(TABLES).join(damage::MARK)));
        removed.map_err(|e| Error::io(damage::MARK, &e))
    }

    /// Sets the machine's replica aside. The machine then starts with an empty one, which the leader resyncs.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_aside(&self, reason: &str) -> Result<()> {
        let moved = set_aside::replica(self.dir, &anew::tables(self.dir)?, reason);
        moved.map(drop).map_err(|e| Error::io("set the metadata replica aside", &e))
    }

    /// Sets the machine's replica aside because the cluster has continued from an older state.
    ///
    /// # Errors
    /// `Io`.
    pub fn abandon(&self) -> Result<()> {
        self.set_aside(crate::lineage::ABANDONED)
    }

    /// Replaces the machine's replica, which ends at `own_last`, with that of `source`. The old replica is set aside unless the
    /// new one has all its changes.
    ///
    /// # Errors
    /// `TimedOut` or `Io`; the old replica then stays.
    pub fn adopt(&self, source: NodeId, own_last: At) -> Result<()> {
        anew::tables(self.dir)?;
        let history = download(self.dir, self.options, |message| self.ask(source, message, LET_GO))?;
        let is_contained = own_last.number > 0 && history.has(own_last);
        anew::exchange(self.dir, (!is_contained).then_some("a metadata replica that a newer one replaced"))
    }
}

/// Downloads another machine's replica next to the one in `dir`, verifies it, and returns its history.
pub(crate) fn download(
    dir: &Path,
    options: &Options,
    ask: impl Fn(Message) -> Result<(Answer, Vec<u8>)>,
) -> Result<History> {
    let files = match ask(Message::Files)?.0 {
        Answer::Files(files) => files,
        other => return Err(unexpected(&other)),
    };
    let fetch = |name: &str, at| ask(Message::Piece { name: name.to_owned(), at }).map(|(_, piece)| piece);
    let tables = Tables::open(&anew::write(dir, &files, fetch)?, options)?;
    // Damage must not spread from one replica to the next.
    tables.verify(&[], usize::MAX)?;
    tables.sync(tables.last())?;
    tables.history()?.ok_or_else(|| Error::new(kos_types::Kind::Io, "the downloaded replica has no history"))
}
