//! The options that `sbatch`, `salloc` and `srun` get from their environment and command line, and their translation to
//! `#SBATCH` lines. `kos_core::job::spec::slurm_options` has the table of these options.

use kos_core::job::spec::getopt::Value;
use kos_core::job::spec::slurm_options::{self, Command, Effect, Row};

use super::options::{self, ParsedArgs};
use super::times;

pub(super) struct Request {
    /// The options in the order of their precedence, the highest last.
    pub(super) parsed: ParsedArgs,
    rows: Vec<Row>,
}

impl Request {
    pub(super) fn parse(command: Command, words: &[String]) -> Result<Self, String> {
        let rows = command.options();
        let known: Vec<_> = rows.iter().map(|row| row.definition).collect();
        let mut parsed = options::parse_with(&known, words, true)?;
        // A step's own request for GPUs replaces the one that it inherits from its job.
        let has_own_gpus =
            command == Command::Srun && ["gres", "gpus", "gpus-per-node"].iter().any(|name| parsed.has(name));
        for row in rows.iter().filter(|row| !(has_own_gpus && row.definition.name == "gpus-per-task")) {
            for variable in row.variables().collect::<Vec<_>>().iter().rev() {
                parsed.add_variable(row.definition.name, row.definition.value == Value::Never, variable);
            }
        }
        let request = Self { parsed, rows };
        if let Some((name, _)) = request.with_effect(&[Effect::Refused]).next() {
            return Err(format!("error: --{}", slurm_options::refusal(name)));
        }
        if let Some(name) = ["help", "usage", "version"].into_iter().find(|name| request.parsed.has(name)) {
            return Err(format!("error: --{name} must be the first argument"));
        }
        Ok(request)
    }

    pub(super) fn with_effect<'a>(
        &'a self,
        effects: &'a [Effect],
    ) -> impl Iterator<Item = (&'a str, Option<&'a str>)> {
        self.parsed.options().filter(|(name, _)| {
            self.rows.iter().any(|row| row.definition.name == *name && effects.contains(&row.effect))
        })
    }

    /// Returns the options for the job's header. The job lists the inert ones for its owner.
    pub(super) fn for_job(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        self.with_effect(&[Effect::Job, Effect::Inert])
    }
}

/// Formats options as `#SBATCH` lines. Local times become UTC, because the leader does not know the user's time zone.
pub(super) fn directives<'a>(
    options: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
) -> Result<Vec<String>, String> {
    let line = |(name, value): (&str, Option<&str>)| {
        let value = match value {
            None => return Ok(format!("#SBATCH --{name}")),
            Some(value) if value.contains(['\n', '\r']) => {
                return Err(format!("error: --{name}: a value cannot contain a newline"));
            }
            Some(time) if is_time(name) => {
                times::in_utc(time, times::now()).map_err(|why| format!("error: --{name}={why}"))?
            }
            Some(value) => value.replace('"', r#""'"'""#),
        };
        Ok(format!("#SBATCH \"--{name}={value}\""))
    };
    options.into_iter().map(line).collect()
}

/// Whether an option's value is a point in time.
pub(super) fn is_time(name: &str) -> bool {
    matches!(name, "begin" | "deadline")
}
