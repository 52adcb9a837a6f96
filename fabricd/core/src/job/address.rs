//! The port at which every machine leads to a service. One that is dropped under the name of another one of its user has the
//! same: by that they are known as versions of each other.

use alloc::format;
use alloc::vec::Vec;
use core::ops::RangeInclusive;

use kos_types::{Error, Job, JobId, Kind, Result};

use super::read;
use crate::record::Reader;
use crate::txn::Txn;
use crate::{Tables, keys};

/// Services that have not ended: every machine is told of all their copies in one message.
pub const SERVICES_MAX: usize = 128;
/// Above those that Linux gives to who names none.
const PORTS: RangeInclusive<u16> = 61_000..=u16::MAX;

/// That of a service that has not ended; none for other jobs.
///
/// # Errors
/// `Io`.
pub fn port<T: Tables>(tables: &T, id: JobId) -> Result<Option<u16>> {
    tables.get(&keys::job_port(id))?.map(|record| decode(&record)).transpose()
}

fn decode(record: &[u8]) -> Result<u16> {
    u16::try_from(Reader(record).u32()?).map_err(|_| Error::new(Kind::Io, "job record: no port"))
}

/// Each service that has one, the oldest first. That of one that is over stays until the next one is given: so other jobs end
/// without a look at them.
fn all<T: Tables>(tables: &T) -> Result<Vec<(JobId, u16)>> {
    let found = tables.scan(keys::PORTS, &keys::end_of(keys::PORTS), SERVICES_MAX)?;
    found.iter().map(|(key, port)| Ok((JobId(keys::field(key, keys::PORTS.len())), decode(port)?))).collect()
}

fn is_active<T: Tables>(tables: &T, id: JobId) -> Result<bool> {
    Ok(tables.get(&keys::job_active(id))?.is_some())
}

/// Give a service its port.
pub(super) fn give<T: Tables>(txn: &mut Txn<'_, T>, job: &Job) -> Result<u16> {
    let (mut taken, mut inherited) = (Vec::new(), None);
    for (id, port) in all(&txn.tables)? {
        if !is_active(&txn.tables, id)? {
            txn.tables.delete(keys::job_port(id));
            continue;
        }
        let other = read::job(&txn.tables, id)?;
        if other.dropped == job.dropped && other.submitter.uid == job.submitter.uid {
            inherited = Some(port);
        }
        taken.push(port);
    }
    let full = || {
        let why = format!("the limit of {SERVICES_MAX} services has been reached; cancel a service first");
        Error::new(Kind::Invalid, why)
    };
    if taken.len() >= SERVICES_MAX {
        return Err(full());
    }
    // By the time: two clusters on one machine would both begin with the first.
    let from = (txn.now.nanos / 1000) as usize % PORTS.len();
    let mut free = PORTS.skip(from).chain(PORTS).filter(|port| !taken.contains(port));
    let port = inherited.or_else(|| free.next()).ok_or_else(full)?;
    txn.tables.put(keys::job_port(job.id), u32::from(port).to_le_bytes().into());
    Ok(port)
}

/// The newest version of a service, if that is another one.
pub(super) fn heir<T: Tables>(tables: &T, id: JobId) -> Result<Option<JobId>> {
    let Some(own) = port(tables, id)? else { return Ok(None) };
    for (other, port) in all(tables)?.into_iter().rev() {
        if other > id && port == own && is_active(tables, other)? {
            return Ok(Some(other));
        }
    }
    Ok(None)
}
