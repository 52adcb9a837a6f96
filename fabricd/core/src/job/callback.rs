//! HTTP callbacks that report the completion of a job.
//!
//! A callback is itself a job that runs `curl`, so it has retries, limits and output like any other job. A
//! single metadata command both finishes the original job and submits the callback job. The callback job is
//! therefore submitted exactly once, even after a crash.

use alloc::format;
use alloc::string::String;

use kos_types::{Job, JobState, Result, quoted};

use super::submit::{put, submit};
use super::{read, spec};
use crate::MetadataRead;
use crate::txn::Txn;

/// Submits the callback job for a finished job, if its specification has a `callback`.
pub(super) fn submit_callback<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &Job) -> Result<()> {
    const KEY: &[u8] = b"callback";
    let text = read::text(&txn.tables, job.id)?;
    // Skip parsing unless the job file contains the word "callback". Most jobs have no callback, and the
    // search is cheaper than parsing.
    if !text.windows(KEY.len()).any(|word| word == KEY) {
        return Ok(());
    }
    // Skip the callback if the job file does not parse. That can happen if a different kosfs version accepted
    // the job.
    let Some(url) = spec::parse(&text).ok().and_then(|spec| spec.callback) else { return Ok(()) };
    let name = format!("callback-{}", job.id.0);
    // Ignore storage quotas when creating the callback job. One metadata command both creates this job and
    // finishes the original job. A quota error would keep the original job from finishing.
    txn.ignores_quotas = true;
    let mut callback_job =
        submit(txn, name.as_bytes(), &job.submitter, 0o600, callback_spec(&url, job).as_bytes())?;
    callback_job.state = JobState::Ready;
    put(txn, callback_job).map(drop)
}

/// Returns the specification of a job that posts the outcome of `job` to `url` as JSON.
fn callback_spec(url: &str, job: &Job) -> String {
    let at = |time: Option<kos_types::Time>| {
        time.map_or_else(|| "null".into(), |time| format!("{}.{:03}", time.secs, time.nanos / 1_000_000))
    };
    let body = format!(
        r#"{{"id":{},"name":{},"state":"{}","exit":{},"reason":{},"tasks":{},"tasks_done":{},"submitted":{},"started":{},"ended":{}}}"#,
        job.id.0,
        quoted(&String::from_utf8_lossy(&job.name)),
        job.state,
        job.exit.unwrap_or(0),
        quoted(&job.reason),
        job.tasks.total,
        job.tasks.done,
        at(Some(job.submitted)),
        at(job.started),
        at(job.ended),
    );
    // The URL often holds a secret, and every user can read command lines. curl therefore reads it from a pipe.
    let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"");
    let request = format!("url = \"{}\"\njson = \"{}\"\n", escaped(url), escaped(&body));
    // `--globoff` makes curl treat brackets and braces in the URL literally.
    let script = "printf %s \"$KOSFS_REQUEST\" | curl --globoff --silent --show-error --fail --proto =http,https \
                  --location --max-redirs 9 --post301 --post302 --max-time 30 --config -";
    format!(
        "command = [\"sh\", \"-c\", {}]\nenv = {{ KOSFS_REQUEST = {} }}\n\
         network = true\ntime = \"1m\"\nretries = 8\nbackoff = \"10s\"\n",
        quoted(script),
        quoted(&request),
    )
}
