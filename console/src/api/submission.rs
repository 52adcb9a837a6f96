//! A job that a program says in JSON. The node reads that form itself, and judges it: only some names are translated here.

use crate::answer::{Made, Refusal};
use crate::change::Change;
use serde::Deserialize;
use serde_json::{Map, Value};
use utoipa::ToSchema;

/// A job. Beside these it may have every key of a specification, as `args`, `env`, `array`, `kernel` or `port`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(example = json!({
    "name": "sum", "command": ["cksum", "/kos/mem/large"], "priority": 7, "requirements": { "cpus": 2, "mem": "1G" }
}))]
pub(crate) struct Submission {
    /// `job`, where none is said.
    name: Option<String>,
    /// A program and its arguments, or one line for the shell.
    #[schema(value_type = Option<Value>)]
    command: Option<Value>,
    /// Whose quota it is under: a specification's `type`.
    kind: Option<String>,
    /// From 1 to 10.
    priority: Option<u64>,
    /// What each task needs: `cpus`, `mem`, `gpus`, `time`, `on`.
    #[serde(default)]
    #[schema(value_type = Object)]
    requirements: Map<String, Value>,
    /// An http(s) address that its end is posted to.
    callback: Option<String>,
    /// Only its owner and root may look at it.
    #[serde(default)]
    closed: bool,
    #[serde(flatten)]
    #[schema(value_type = Object)]
    others: Map<String, Value>,
}

impl Submission {
    pub(crate) fn change(json: &[u8]) -> Made<Change> {
        let job: Self = serde_json::from_slice(json)
            .map_err(|why| Refusal::bad(format!("This is no job in JSON: {why}.")))?;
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
                return Err(Refusal::bad(format!("{key} is said twice.")));
            }
            spec.insert(key, value);
        }
        let text = format!("{:#}\n", Value::Object(spec)).into_bytes();
        Ok(Change::Drop { name: job.name.unwrap_or_else(|| "job".to_owned()), text, closed: job.closed })
    }
}
