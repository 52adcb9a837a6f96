//! Parses job files into a `Spec`. These modules handle the formats:
//!
//! - `script` and `slurm`: a script with `#KOS` or `#SBATCH` lines;
//! - `toml` and `yaml`: a TOML, YAML or JSON document;
//! - `kubernetes`: a Kubernetes Job;
//! - `fetcher`: the job that serves an upstream or export directory;
//! - `program`: a binary.
//!
//! All text formats are parsed into the value types of the `tree` module. The `keys` module then validates
//! each key.
//!
//! Parsing depends only on the file's bytes. Errors in a text file report their line number.

mod array;
mod begin;
mod bounds;
mod conflicts;
pub mod container;
mod error;
mod fetcher;
mod fields;
pub mod file_pattern;
pub mod getopt;
mod hostlist;
mod kernel;
mod keys;
mod kubernetes;
mod placement;
mod pod;
mod program;
mod quantity;
mod ranks;
mod references;
mod script;
mod service;
mod slurm;
mod slurm_fields;
pub mod slurm_options;
mod slurm_stored;
mod slurm_values;
pub mod submission;
mod summary;
mod toml;
mod tree;
mod update;
mod yaml;

use alloc::borrow::Cow;
use alloc::format;

use kos_types::{Error, Kind, Result, limits, plain_text};

pub use array::Array;
pub use begin::Begin;
pub(super) use bounds::check_bounds;
pub use fields::Kubernetes;
pub use fields::Ranks;
pub use fields::Service;
pub use fields::{Checkpoint, DependencyKind, Readers, Spec};
pub use hostlist::expand_hostlist;
pub use kernel::{Device, KEYS as KERNEL_KEYS, Kernel, kernel_argv};
pub use keys::KEYS;
pub use placement::check_placement;
pub use ranks::{RANKS_MAX, split_across_machines};
pub use references::expand;
pub use script::{header_options, header_words};
pub use service::INSTANCES_MAX;
pub use slurm::SLURM_STEPS;
pub use slurm_fields::{Element, Export, Slurm, TimeLimitSignal};
pub use slurm_values::{bound_gpus, is_cyclic, time_limit_secs};
pub use submission::Submission;
pub use summary::{from_summary, summary};
pub(super) use update::ELEMENT_NODES_FIELD;
pub use update::{HOLD_UPDATE, PRIVILEGED_UPDATE_ATTRIBUTE, UPDATE_ATTRIBUTE, apply_update};

use conflicts::KeyLines;
use error::{SpecError, spec_error};

/// The line with which `kos submit` makes a command inherit its environment. It is a comment, so that a leader of
/// release 0.4.0 still accepts the job.
pub const INHERIT_MARK: &str = "# inherits the environment of its submitter\n";

fn invalid(refused: &SpecError) -> Error {
    Error::new(Kind::Invalid, format!("line {}: {}", refused.line, refused.why))
}

/// Normalizes a job file to UTF-8 with Unix line endings and no byte order mark. Binaries are returned
/// unchanged.
///
/// # Errors
/// `Invalid`, with the line number and the problem.
pub fn normalize(text: &[u8]) -> Result<Cow<'_, [u8]>> {
    if program::is_program(text) {
        return Ok(Cow::Borrowed(text));
    }
    plain_text(text).map_err(|(line, why)| invalid(&spec_error(line, why)))
}

/// Detects the format of a job file, and parses and validates it.
///
/// # Errors
/// `Invalid`, with the problem and, where possible, its line number.
pub fn parse(text: &[u8]) -> Result<Spec> {
    if text.len() > limits::JOB_SPEC_BYTES_MAX {
        let max = limits::JOB_SPEC_BYTES_MAX >> 20;
        let instead =
            "copy the program to the mount, and submit a job file with command = [\"/kos/mem/PROGRAM\"]";
        return Err(Error::new(
            Kind::Invalid,
            format!("the job file exceeds the limit of {max} MiB: {instead}"),
        ));
    }
    if program::is_program(text) {
        return program::parse(text);
    }
    let text = &*normalize(text)?;
    let mut spec = Spec::default();
    if text.starts_with(b"#!") { script::parse(&mut spec, text) } else { document(&mut spec, text) }
        .and_then(|lines| conflicts::finalize(&mut spec, &lines))
        .map_err(|refused| invalid(&refused))?;
    Ok(spec)
}

/// Parses a TOML, YAML or JSON job file, including a Kubernetes Job, into `spec`.
fn document(spec: &mut Spec, text: &[u8]) -> core::result::Result<KeyLines, SpecError> {
    let text = core::str::from_utf8(text).map_err(|e| {
        let line = 1 + text[..e.valid_up_to()].iter().filter(|&&byte| byte == b'\n').count();
        spec_error(
            line,
            "the file is neither a script (#! in its first line) nor UTF-8 text: save it as UTF-8",
        )
    })?;
    let tree = if is_yaml(text) { kubernetes::job_document(yaml::parse(text)?)? } else { toml::parse(text)? };
    let table = tree.as_table()?;
    spec.inherits_all = text.split_inclusive('\n').any(|line| line == INHERIT_MARK);
    if table.iter().any(|(key, _)| key == "apiVersion") {
        kubernetes::set(spec, table)?;
    } else if table.iter().any(|(key, _)| key == "upstream") {
        fetcher::set(spec, table)?;
    } else {
        keys::set_all(spec, table)?;
    }
    let of_kubernetes = spec.kubernetes.as_ref().and_then(|asked| asked.image.as_ref());
    if spec.kernel.is_none() && spec.image.as_ref().or(of_kubernetes).is_some() {
        // An empty command selects the image's default command.
        spec.command.get_or_insert_default();
    }
    match (&spec.command, &spec.kernel) {
        (None, None) if spec.upstream.is_none() => Err(spec_error(
            1,
            "command is missing: set command = [\"PROGRAM\", \"ARG\", …] or a shell command line, or set \
             `kernel` or `image`",
        )),
        _ => Ok(table.iter().map(|(key, item)| (key.clone(), item.line)).collect()),
    }
}

/// Returns the text to store for a new job. A script gets an empty submission block if its `#SBATCH` lines would
/// otherwise have another meaning; see `slurm_stored`.
#[must_use]
pub fn marked(text: &[u8]) -> Cow<'_, [u8]> {
    let is_unmarked = |script: &Cow<'_, [u8]>| {
        script.starts_with(b"#!")
            && submission::header(script).any(|(_, line)| line.starts_with(b"#SBATCH"))
            && !submission::has_block(script)
    };
    // Parsing reports why a file cannot be normalized or is too large.
    let script = (text.len() <= limits::JOB_SPEC_BYTES_MAX).then(|| normalize(text).ok()).flatten();
    let marked = script.filter(is_unmarked).map(|script| submission::attach(&script, &[]));
    marked.filter(|marked| parse(marked) != parse(text)).map_or(Cow::Borrowed(text), Cow::Owned)
}

/// Returns true if the text looks like YAML or JSON rather than TOML. Only the first line is examined, after
/// skipping blank lines and comments. YAML starts with `key:` or `---`, and JSON starts with a brace.
fn is_yaml(text: &str) -> bool {
    let begins = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    begins.is_some_and(|line| {
        let key = line.split_once(':').map(|(key, _)| key.trim_end().trim_matches(['"', '\'']));
        line.starts_with(['{', '%'])
            || line.starts_with("---")
            || key.is_some_and(|key| key.chars().all(|c| c.is_alphanumeric() || matches!(c, '_' | '-')))
    })
}

#[cfg(test)]
mod slurm_tests;
#[cfg(test)]
mod tests;
