//! The stored record of a directory that mirrors remote storage (an upstream directory) or uploads to it (an
//! export directory).

use alloc::string::String;
use alloc::vec::Vec;

use kos_types::upstream::{LINKS_MAX, LinkDirection, LinkOwner, SyncSummary};
use kos_types::{Error, Ino, JobId, Kind, Result, Time};

use crate::record::{RecordReader, put_time};
use crate::txn::Txn;
use crate::{MetadataRead, keys};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkRecord {
    pub root: Ino,
    pub direction: LinkDirection,
    /// The remote address and its options, as set in the directory's extended attribute.
    pub remote: String,
    pub owner: LinkOwner,
    /// The inode number that marks when `remote` was last set: inodes with a higher number were created
    /// later. A download task whose temporary file is older is thus known to be using an outdated address.
    pub since: Ino,
    /// The interval between automatic listings of the remote storage.
    pub refresh_secs: Option<u64>,
    /// The most recent job that downloads or uploads the directory's files.
    pub job: Option<JobId>,
    /// The most recent job that ran additional download tasks to speed up a large prefetch.
    pub extra_job: Option<JobId>,
    /// The end time and the totals of the last successful sync, which lists the remote objects or uploads
    /// files.
    pub synced: Option<(Time, SyncSummary)>,
}

impl LinkRecord {
    /// Returns the record of the directory `root`.
    ///
    /// # Errors
    /// `Stale` if the directory is not connected to remote storage.
    pub fn load<T: MetadataRead>(tables: &T, root: Ino) -> Result<Self> {
        let missing = || Error::new(Kind::Stale, "the directory has no upstream and is not exported");
        Self::decode(root, &tables.get(&keys::link(root))?.ok_or_else(missing)?)
    }

    /// Returns the records of all directories that are connected to remote storage.
    pub fn all<T: MetadataRead>(tables: &T) -> Result<Vec<Self>> {
        let found = tables.scan_prefix(keys::LINKS, LINKS_MAX)?;
        found
            .iter()
            .map(|(key, value)| Self::decode(Ino(keys::field(key, keys::LINKS.len())), value))
            .collect()
    }

    pub(super) fn store<T: MetadataRead>(&self, txn: &mut Txn<'_, T>) {
        let mut out =
            Vec::from([self.direction == LinkDirection::Export, self.synced.is_some()].map(u8::from));
        let (time, SyncSummary { files, bytes, skipped, pending }) = self.synced.unwrap_or_default();
        put_time(&mut out, time);
        let [job, extra_job] = [self.job, self.extra_job].map(|job| job.map_or(0, |job| job.0));
        let numbers =
            [files, bytes, skipped, pending, self.since.0, self.refresh_secs.unwrap_or(0), job, extra_job];
        out.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
        let LinkOwner { uid, gid, groups } = &self.owner;
        out.extend([*uid, *gid, groups.len() as u32].iter().chain(groups).flat_map(|id| id.to_le_bytes()));
        out.extend(self.remote.bytes());
        txn.tables.put(keys::link(self.root), out);
    }

    fn decode(root: Ino, bytes: &[u8]) -> Result<Self> {
        let mut r = RecordReader(bytes);
        let direction = if r.u8()? == 0 { LinkDirection::Upstream } else { LinkDirection::Export };
        let (is_synced, time) = (r.u8()? != 0, r.time()?);
        let summary = SyncSummary { files: r.u64()?, bytes: r.u64()?, skipped: r.u64()?, pending: r.u64()? };
        let since = Ino(r.u64()?);
        let [refresh_secs, job, extra_job] =
            [r.u64()?, r.u64()?, r.u64()?].map(|number| (number > 0).then_some(number));
        let (uid, gid) = (r.u32()?, r.u32()?);
        let groups = (0..r.u32()?).map(|_| r.u32()).collect::<Result<_>>()?;
        Ok(Self {
            root,
            direction,
            remote: String::from_utf8_lossy(r.0).into_owned(),
            owner: LinkOwner { uid, gid, groups },
            since,
            refresh_secs,
            job: job.map(JobId),
            extra_job: extra_job.map(JobId),
            synced: is_synced.then_some((time, summary)),
        })
    }
}
