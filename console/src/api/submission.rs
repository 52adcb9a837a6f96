//! Job submissions in JSON. The node parses and validates JSON job specifications itself, so this module only
//! translates a few key names.

use crate::job_action::JobAction;
use crate::response::{HttpError, HttpResult};
use axum::http::StatusCode;
use kos_types::limits::JOB_SPEC_BYTES_MAX;
use serde::Deserialize;
use serde_json::{Map, Value};
use std::io::Write as _;
use utoipa::ToSchema;

/// A job to submit. It also accepts every key of a job specification, such as `args`, `env`, `array`, `kernel` or `port`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(example = json!({
    "name": "sum", "command": ["cksum", "/kos/mem/large"], "priority": 7, "requirements": { "cpus": 2, "mem": "1G" }
}))]
pub(crate) struct Submission {
    /// The job name. The default is `job`.
    name: Option<String>,
    /// A program and its arguments, or a shell command as one string.
    #[schema(value_type = Option<Value>)]
    command: Option<Value>,
    /// The job's `type`, which selects the quota that applies to the job.
    kind: Option<String>,
    /// The priority, from 1 to 10.
    priority: Option<u64>,
    /// The resources that each task needs: `cpus`, `mem`, `gpus`, `time`, `on`.
    #[serde(default)]
    #[schema(value_type = Object)]
    requirements: Map<String, Value>,
    /// An HTTP or HTTPS URL that receives a POST request when the job ends.
    callback: Option<String>,
    /// Make the job private, so that only its owner and root can see it.
    #[serde(default)]
    closed: bool,
    #[serde(flatten)]
    #[schema(value_type = Object)]
    others: Map<String, Value>,
}

impl Submission {
    pub(crate) fn change(json: &[u8]) -> HttpResult<JobAction> {
        let job: Self = serde_json::from_slice(json).map_err(|why| {
            HttpError::bad_request(format!("The request body is not a valid JSON job description: {why}."))
        })?;
        let own = [
            ("command", job.command),
            ("type", job.kind.map(Value::from)),
            ("priority", job.priority.map(Value::from)),
            ("callback", job.callback.map(Value::from)),
        ];
        let own = own.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?)));
        let mut spec = job.others;
        for (key, value) in own.chain(job.requirements) {
            if spec.contains_key(&key) {
                return Err(HttpError::bad_request(format!("The key {key} is set twice. Set it only once.")));
            }
            spec.insert(key, value);
        }
        let text = job_file(&Value::Object(spec))?;
        Ok(JobAction::Submit {
            name: job.name.unwrap_or_else(|| "job".to_owned()),
            text,
            is_private: job.closed,
        })
    }
}

/// Formats `spec` as indented JSON, which becomes the job file. Indentation can make a small but deeply
/// nested value very large, so formatting fails once the output exceeds `JOB_SPEC_BYTES_MAX`.
fn job_file(spec: &Value) -> HttpResult<Vec<u8>> {
    let mut text = vec![0; JOB_SPEC_BYTES_MAX];
    let mut free = &mut text[..];
    writeln!(free, "{spec:#}").map_err(|_full| {
        let why = "The job is too large or nested too deeply: with indentation, it exceeds 1 MiB.";
        HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, why)
    })?;
    let len = JOB_SPEC_BYTES_MAX - free.len();
    text.truncate(len);
    Ok(text)
}
