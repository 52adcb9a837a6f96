//! Job accounting: resource usage summed by month, user and group. The totals remain after jobs are removed.

use alloc::string::String;
use alloc::vec::Vec;

use kos_types::GpuUsage;
use kos_types::{Job, JobId, JobState, JobTask, Result, Time, Usage, utc};

use super::read;
use super::sched::WHOLE_GPU;
use super::spec::{self, Spec};
use crate::record::RecordReader;
use crate::txn::Txn;
use crate::{MetadataRead, keys};

/// The length of the month prefix of a timestamp, such as `2026-12`.
const MONTH_LEN: usize = 7;

/// The total resource usage of the task runs (attempts) that ended in one month.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UsageTotals {
    /// The number of attempts.
    pub attempts: u64,
    /// The number of cores multiplied by the run time in milliseconds. A task that requests no cores is
    /// charged for one core.
    pub core_ms: u64,
    /// The number of GPUs multiplied by the run time in milliseconds.
    pub gpu_ms: u64,
    /// Memory in MiB multiplied by run time in milliseconds. A task is charged for the memory that it
    /// requested, or for its peak usage if it requested no memory.
    pub mib_ms: u64,
    pub gpus: GpuUsage,
}

/// The month, user and group to which usage is charged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsageAccount {
    /// The month in UTC, such as `2026-12`.
    pub month: String,
    pub uid: u32,
    /// The user's primary group.
    pub gid: u32,
}

/// Stores how many cores and GPUs, and how much memory, each task of a job requests. Accounting needs these
/// values whenever a task's run ends. Storing them avoids parsing the job file each time.
pub(super) fn store_task_resources<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId, spec: &Spec) {
    txn.tables.put(keys::job_need(id), encode(need(spec)));
}

/// Returns the resources that one task is charged for, as `[cores, whole GPUs, memory bytes, thousandths of a
/// GPU]`.
fn need(spec: &Spec) -> [u64; 4] {
    if spec.upstream.is_some() {
        // Charge nothing for a fetcher (an internal job that transfers data to or from remote storage),
        // because the scheduler allocates no resources to it.
        return [0; 4];
    }
    [spec.cores().unwrap_or(1).into(), spec.gpus.into(), spec.mem_bytes.unwrap_or(0), spec.gpu_milli().into()]
}

fn decode_need(record: &[u8]) -> Result<[u64; 4]> {
    if record.len() > size_of::<[u64; 3]>() {
        return decode(record);
    }
    let [cores, gpus, mem_bytes] = decode(record)?;
    Ok([cores, gpus, mem_bytes, gpus.saturating_mul(WHOLE_GPU.into())])
}

/// Adds one run (attempt) of a task to the usage totals of the job's owner. `began` is the time at which the
/// run started. The run ends now.
pub(super) fn charge_attempt<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    job: &Job,
    began: Time,
    usage: Usage,
) -> Result<()> {
    let [cores, _, mem_bytes, gpu_milli] = match txn.tables.get(&keys::job_need(job.id))? {
        Some(record) => decode_need(&record)?,
        // An older kosfs version accepted this job and stored no resource record. Parse the resources from
        // the job file instead.
        None => spec::parse(&read::text(&txn.tables, job.id)?).map_or([1, 0, 0, 0], |spec| need(&spec)),
    };
    let millis = |time: Time| time.secs.saturating_mul(1000).saturating_add((time.nanos / 1_000_000).into());
    // If the clock went backwards, count the duration as zero.
    let ran_ms = u64::try_from(millis(txn.now).saturating_sub(millis(began))).unwrap_or(0);
    let mib = if mem_bytes > 0 { mem_bytes } else { usage.mem_bytes } >> 20;

    let gpu_ms = gpu_milli.saturating_mul(ran_ms) / u64::from(WHOLE_GPU);
    let more = [1, cores.saturating_mul(ran_ms), gpu_ms, mib.saturating_mul(ran_ms)];
    add_to_account(txn, job, more, GpuUsage::default())
}

/// Makes the next charge for a running task cover `lasted_ms`, whatever the clock showed at its start.
pub(super) fn correct_start<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    id: JobId,
    index: u32,
    lasted_ms: u64,
) -> Result<Job> {
    if let Some(task) = read::task(&txn.tables, id, index)?.filter(|task| task.state == JobState::Running) {
        let started = Time { secs: txn.now.secs.saturating_sub_unsigned(lasted_ms / 1000), ..txn.now };
        super::state::put_task(txn, id, &JobTask { started, ..task });
    }
    read::job(&txn.tables, id)
}

pub(super) fn charge_gpus<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId, usage: GpuUsage) -> Result<Job> {
    let job = read::job(&txn.tables, id)?;
    let had =
        GpuUsage::decode(&crate::read::own_xattr(&txn.tables, job.dir, GpuUsage::XATTR)?.unwrap_or_default());
    txn.put_xattr(job.dir, GpuUsage::XATTR, &had.combine(usage).encode());
    add_to_account(txn, &job, [0; 4], usage).map(|()| job)
}

fn decode_account(record: &[u8]) -> Result<([u64; 4], GpuUsage)> {
    Ok((decode(record)?, GpuUsage::decode(&record[size_of::<[u64; 4]>()..])))
}

fn add_to_account<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    job: &Job,
    more: [u64; 4],
    gpus: GpuUsage,
) -> Result<()> {
    let key = keys::job_usage(&utc(txn.now.secs)[..MONTH_LEN], job.submitter.uid, job.submitter.gid);
    let (had, had_gpus) =
        txn.tables.get(&key)?.map(|record| decode_account(&record)).transpose()?.unwrap_or_default();
    let sums: [u64; 4] = core::array::from_fn(|at| had[at].saturating_add(more[at]));
    txn.tables.put(key, [encode(sums), had_gpus.combine(gpus).encode()].concat());
    Ok(())
}

fn encode<const N: usize>(numbers: [u64; N]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

/// Decodes the first `N` numbers of a record. Further numbers are ignored, so that later kosfs versions can
/// append fields.
fn decode<const N: usize>(record: &[u8]) -> Result<[u64; N]> {
    let (mut reader, mut numbers) = (RecordReader(record), [0; N]);
    for number in &mut numbers {
        *number = reader.u64()?;
    }
    Ok(numbers)
}

/// Returns usage totals, newest month first. There is one entry for each combination of month, user and
/// group. `max` limits the number of entries.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn monthly_usage<T: MetadataRead>(tables: &T, max: usize) -> Result<Vec<(UsageAccount, UsageTotals)>> {
    let (mut found, mut last) = (Vec::new(), [keys::JOB_USAGE, &[u8::MAX]].concat());
    while found.len() < max
        && let Some((key, record)) = tables.last_with_prefix(keys::JOB_USAGE, &last)?
        && let Some((account, below)) = account(&key)
    {
        let ([attempts, core_ms, gpu_ms, mib_ms], gpus) = decode_account(&record)?;
        found.push((account, UsageTotals { attempts, core_ms, gpu_ms, mib_ms, gpus }));
        last = below;
    }
    Ok(found)
}

/// Decodes an accounting key. Also returns the key that sorts immediately before it, so that the caller can
/// continue a backward scan from there.
fn account(key: &[u8]) -> Option<(UsageAccount, Vec<u8>)> {
    let (month, ids) = key.strip_prefix(keys::JOB_USAGE)?.split_at_checked(MONTH_LEN)?;
    let (uid, gid) = (*ids.first_chunk()?, keys::last_u32(key));
    let account = UsageAccount {
        month: String::from_utf8_lossy(month).into_owned(),
        uid: u32::from_be_bytes(uid),
        gid,
    };
    // Compute the largest possible key below this one. All accounting keys have the same length, so it is
    // enough to subtract one from the key as a big-endian number.
    let below = key.iter().rposition(|&byte| byte > 0)?;
    let below =
        key[..below].iter().copied().chain([key[below] - 1]).chain(key[below + 1..].iter().map(|_| u8::MAX));
    Some((account, below.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_records_count_fractions_and_older_records_whole_gpus() {
        let spec = spec::parse(b"command = 'true'\ngpus = 0.25\n").expect("valid");
        assert_eq!(decode_need(&encode(need(&spec))), Ok([1, 1, 0, 250]));
        assert_eq!(decode_need(&encode([4, 2, 9])), Ok([4, 2, 9, 2000]));
    }
}
