//! Allocates a cluster-wide port for each service job. Every machine forwards connections on that port to the
//! service.
//!
//! A user updates a service by submitting a new job under the same file name. If the old job is still active,
//! the new job gets the same port. The shared port identifies the two jobs as versions of one service.

use alloc::format;
use alloc::vec::Vec;
use core::ops::RangeInclusive;

use kos_types::limits::SharedLimit;
use kos_types::{Error, Job, JobId, Kind, Result};

use super::read;
use super::spec::Spec;
use crate::record::RecordReader;
use crate::txn::Txn;
use crate::{MetadataRead, keys};

/// The maximum number of active services. The limit exists because the list of all service instances is sent
/// to each machine in a single message.
pub const SERVICES_MAX: usize = 128;
/// The ports that kosfs assigns to services. They lie above Linux's default ephemeral range, to avoid
/// collisions with outgoing connections.
const PORTS: RangeInclusive<u16> = 61_000..=u16::MAX;

/// The last line of a service's job file if `kos submit` has named the file after the program.
pub const UNNAMED_MARK: &str = "# named after its program\n";

/// Returns the port of an active service, or `None` if the job is not a service.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn port<T: MetadataRead>(tables: &T, id: JobId) -> Result<Option<u16>> {
    tables.get(&keys::job_port(id))?.map(|record| decode(&record)).transpose()
}

fn decode(record: &[u8]) -> Result<u16> {
    u16::try_from(RecordReader(record).u32()?).map_err(|_| Error::new(Kind::Io, "job record: no port"))
}

/// Returns all port assignments, oldest service first. The result can include finished services. Their
/// entries are removed only when the next port is allocated, so that finishing a job never has to update this
/// table.
fn all<T: MetadataRead>(tables: &T) -> Result<Vec<(JobId, u16)>> {
    let found = tables.scan_prefix(keys::PORTS, SERVICES_MAX)?;
    found.iter().map(|(key, port)| Ok((JobId(keys::field(key, keys::PORTS.len())), decode(port)?))).collect()
}

fn is_active<T: MetadataRead>(tables: &T, id: JobId) -> Result<bool> {
    Ok(tables.get(&keys::job_active(id))?.is_some())
}

/// Whether `job` is a new version of the service `other`. A name that nobody chose, such as `python`, is not enough.
fn replaces<T: MetadataRead>(tables: &T, (job, spec): (&Job, &Spec), other: &Job) -> Result<bool> {
    if other.file_name != job.file_name || other.submitter.uid != job.submitter.uid {
        return Ok(false);
    }
    let port = |spec: &Spec| spec.service.as_ref().map(|service| service.port);
    let is_same = |old: Spec| old.command == spec.command && port(&old) == port(spec);
    Ok(!read::text(tables, job.id)?.ends_with(UNNAMED_MARK.as_bytes())
        || read::spec(tables, other).is_ok_and(is_same))
}

/// Assigns a port to a service job. If the job replaces an active version of the service, it gets that
/// version's port. Otherwise it gets a free port.
pub(super) fn assign_port<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &Job, spec: &Spec) -> Result<u16> {
    let (mut taken, mut inherited, mut held) = (Vec::new(), None, 0);
    for (id, port) in all(&txn.tables)? {
        if !is_active(&txn.tables, id)? {
            txn.tables.delete(keys::job_port(id));
            continue;
        }
        let other = read::job(&txn.tables, id)?;
        if replaces(&txn.tables, (job, spec), &other)? {
            inherited = Some(port);
        } else if other.submitter.uid == job.submitter.uid {
            held += 1;
        }
        taken.push(port);
    }
    let full = |why: &str| Error::new(Kind::Invalid, format!("{why}; cancel a service first"));
    // A new version replaces an old one, so it needs no share of its own.
    let held = if inherited.is_some() { 0 } else { held };
    let limit = SharedLimit { max: SERVICES_MAX, used: taken.len() };
    limit.admit(job.submitter.uid, held, "services").map_err(|why| full(&why))?;
    // Start at a time-dependent offset, so that two clusters on one machine are unlikely to pick the same
    // port.
    let from = (txn.now.nanos / 1000) as usize % PORTS.len();
    let mut free = PORTS.skip(from).chain(PORTS).filter(|port| !taken.contains(port));
    let port = inherited.or_else(|| free.next()).ok_or_else(|| full("no port is free"))?;
    txn.tables.put(keys::job_port(job.id), u32::from(port).to_le_bytes().into());
    Ok(port)
}

/// Checks that root has allowed the port in a service's `listen` key, and that no other service uses it.
pub(super) fn check_listen<T: MetadataRead>(tables: &T, job: &Job, spec: &Spec) -> Result<()> {
    let public_port = |spec: &Spec| Some(spec.service.as_ref()?.listen?.port());
    let Some(port) = public_port(spec) else { return Ok(()) };
    let refused = |why: &str| Err(Error::new(Kind::Invalid, format!("listen: port {port} {why}")));
    if !read::policy(tables)?.listen_ports.contains(&port) {
        return refused("is not allowed; ask root to add it to listen_ports in sched/policy");
    }
    for (id, _) in all(tables)? {
        if !is_active(tables, id)? {
            continue;
        }
        let other = read::job(tables, id)?;
        let is_same_service = id == job.id || replaces(tables, (job, spec), &other)?;
        if !is_same_service && read::spec(tables, &other).is_ok_and(|spec| public_port(&spec) == Some(port)) {
            return refused(&format!("is used by job {}; choose another port", id.0));
        }
    }
    Ok(())
}

/// Returns the job that replaces the given service job, if there is one. If several newer versions are
/// active, returns the newest.
pub(super) fn successor<T: MetadataRead>(tables: &T, id: JobId) -> Result<Option<JobId>> {
    let Some(own) = port(tables, id)? else { return Ok(None) };
    for (other, port) in all(tables)?.into_iter().rev() {
        if other > id && port == own && is_active(tables, other)? {
            return Ok(Some(other));
        }
    }
    Ok(None)
}
