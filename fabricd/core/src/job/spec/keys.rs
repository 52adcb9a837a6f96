//! The schema of job specifications: parses and validates each key, for all file formats.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use kos_types::units;
use kos_types::{Sandbox, limits};

use super::array::{self, Array};
use super::error::{SpecError, combine, spec_error};
use super::fields::{Checkpoint, DependencyKind, PIDS_MAX, Ranks, Readers, Spec};
use super::file_pattern;
use super::kernel::{self, Device};
use super::ranks::{PER_NODE_MAX, RANKS_MAX};
use super::service;
use super::tree::{SpecItem, SpecValue};
use crate::job::plan::GRACE_SECS;
use crate::job::sched::Preempt;

/// The names of all keys, for error messages and for tools that build a job from command-line options.
pub const KEYS: &str = "name, command, args, image, env, umask, readers, time, grace, idle, stall, cpus, mem, fuel, gpus, bandwidth, priority, type, array, batch, gang, ranks, per_node, after, afterok, \
                               afternotok, retries, backoff, restart, checkpoint, preempt, on, with, apart, reads, writes, network, pids, sandbox, \
                               actor, replace, port, health, copies, listen, drain, health_timeout, startup, \
     output, error, callback, kernel, grid, threads, block, device, parts";
const CPUS_MAX: u32 = 4096;
const URL_BYTES_MAX: usize = 2048;
/// The signals that can request a checkpoint. Their numbers are the same on all supported architectures.
const SIGNALS: [(&str, i32); 5] = [("HUP", 1), ("INT", 2), ("USR1", 10), ("USR2", 12), ("TERM", 15)];
const BACKOFF_SECS: u64 = 1;

impl Default for Spec {
    fn default() -> Self {
        Self {
            name: None,
            command: None,
            image: None,
            is_wasm: false,
            fuel: None,
            kernel: None,
            upstream: None,
            args: Vec::new(),
            env: Vec::new(),
            inherited_names: Vec::new(),
            inherits_all: false,
            umask: None,
            readers: Readers::Owner,
            idle_secs: None,
            stall_secs: None,
            time_secs: None,
            grace_secs: GRACE_SECS,
            is_held: false,
            cpus: None,
            mem_bytes: None,
            gpus: 0,
            gpu_share_milli: None,
            priority: None,
            job_type: None,
            array: None,
            gang: false,
            ranks: None,
            per_node: None,
            service: None,
            pids: None,
            reads: Vec::new(),
            writes: Vec::new(),
            network: false,
            sandbox: None,
            after: Vec::new(),
            retries: 0,
            backoff_secs: BACKOFF_SECS,
            restart: true,
            net_mbit: 0,
            actor: None,
            replace: None,
            callback: None,
            output: None,
            error: None,
            checkpoint: None,
            preempt: Preempt::Freeze,
            begin: None,
            on: Vec::new(),
            with: Vec::new(),
            apart: Vec::new(),
            slurm: None,
            kubernetes: None,
            submission: None,
        }
    }
}

pub(super) fn set_all(spec: &mut Spec, table: &[(String, SpecItem)]) -> Result<(), SpecError> {
    spec.kernel = kernel::parse(table)?;
    if let Some(kernel) = spec.kernel.as_ref().filter(|kernel| kernel.parts != Some(1)) {
        spec.array = Some(Array { count: kernel.parts.unwrap_or(1), at_once: u32::MAX, ..Array::ONE });
    }
    let others = table.iter().filter(|(key, _)| !kernel::KEYS.contains(&&**key));
    combine(others.filter_map(|(key, item)| set(spec, key, item).err()))?;
    if spec.kernel.as_ref().is_some_and(|kernel| kernel.device == Device::Gpu) {
        spec.gpus = spec.gpus.max(1);
    }
    let batch = table.iter().find(|(key, _)| key == "batch");
    batch.map_or(Ok(()), |(_, item)| check_batch(spec, item.line))?;
    let serves = table.iter().find(|(key, _)| service::KEYS.contains(&&**key));
    serves.map_or(Ok(()), |(_, item)| service::finalize(spec, item.line))
}

/// Validates the use of the `batch` key. The job must be an array whose task numbers form a single range.
/// `line` is the line number to report in errors.
pub(super) fn check_batch(spec: &Spec, line: usize) -> Result<(), SpecError> {
    if spec.tasks().listed.is_some() {
        return Err(spec_error(
            line,
            "`batch` needs an array with a single range: use array = \"FIRST-LAST\"",
        ));
    }
    if spec.kernel.is_none() && (Array { batch: 1, ..spec.tasks() }) != Array::ONE {
        return Ok(());
    }
    Err(spec_error(line, "`batch` applies only to array jobs: add array = COUNT"))
}

/// Parses one key of a job file, and stores its value in `spec`. Some keys accumulate their values when they
/// are repeated: `args`, `env`, and the keys that take lists.
pub(super) fn set(spec: &mut Spec, key: &str, item: &SpecItem) -> Result<(), SpecError> {
    let invalid_value = |why: String| item.error(format!("{key}={why}"));
    match key {
        "name" => spec.name = Some(name(item)?),
        "command" => spec.command = Some(command(item)?),
        "image" => spec.image = Some(super::container::image(item.as_text()?).map_err(invalid_value)?),
        "idle" => spec.idle_secs = Some(units::seconds(item.as_word()?).map_err(invalid_value)?),
        "stall" => spec.stall_secs = Some(units::seconds(item.as_word()?).map_err(invalid_value)?),
        "args" | "arg" => match &item.value {
            SpecValue::List(_) => spec.args.extend(item.as_texts()?),
            _ => spec.args.push(item.as_typed()?.to_owned()),
        },
        "env" => environment(spec, item)?,
        "time" => spec.time_secs = Some(units::seconds(item.as_word()?).map_err(invalid_value)?),
        "grace" => spec.grace_secs = units::seconds(item.as_word()?).map_err(invalid_value)?,
        "umask" => spec.umask = Some(umask(item)?),
        "readers" => {
            spec.readers = match item.as_text()? {
                "owner" => Readers::Owner,
                "group" => Readers::Group,
                "all" => Readers::All,
                other => return Err(item.error(format!("readers={other}: expected owner, group or all"))),
            }
        }
        "cpus" => spec.cpus = Some(item.as_number(1..=CPUS_MAX)?),
        "mem" => spec.mem_bytes = Some(units::bytes(item.as_word()?).map_err(invalid_value)?),
        "bandwidth" => spec.net_mbit = units::megabits(item.as_word()?).map_err(invalid_value)?,
        "fuel" => {
            let fuel = units::digits(item.as_word()?).filter(|&fuel| fuel > 0);
            spec.fuel =
                Some(fuel.ok_or_else(|| item.error("fuel: expected a positive number of instructions"))?);
        }
        "gpus" => (spec.gpus, spec.gpu_share_milli) = gpus(item)?,
        // The cast is safe because the value is at most 10.
        "priority" => spec.priority = Some(item.as_number(1..=10)? as u8),
        "type" => spec.job_type = Some(name(item)?),
        "array" => spec.set_array(array::parse_key(item.as_word()?).map_err(invalid_value)?),
        "batch" => spec.array.get_or_insert(Array::ONE).batch = item.as_number(1..=limits::JOB_TASKS_MAX)?,
        "gang" => spec.gang = item.as_bool()?,
        "ranks" => spec.ranks = Some(Ranks { count: item.as_number(1..=RANKS_MAX)?, ..Ranks::default() }),
        "per_node" | "per-node" => spec.per_node = Some(item.as_number(1..=PER_NODE_MAX)?),
        "after" => add_dependencies(spec, DependencyKind::End, item)?,
        "afterok" => add_dependencies(spec, DependencyKind::Done, item)?,
        "afternotok" => add_dependencies(spec, DependencyKind::NotDone, item)?,
        "retries" => spec.retries = item.as_number(0..=limits::JOB_RETRIES_MAX)?,
        "backoff" => spec.backoff_secs = units::seconds(item.as_word()?).map_err(invalid_value)?,
        "restart" => spec.restart = item.as_bool()?,
        "actor" => spec.actor = Some(path_of(item, item.as_text()?)?),
        "replace" => spec.replace = Some(item.as_bool()?),
        "output" => spec.output = Some(output_pattern(item)?),
        "error" => spec.error = Some(output_pattern(item)?),
        "callback" => spec.callback = Some(url(item)?),
        "checkpoint" => spec.checkpoint = Some(checkpoint(item)?),
        "preempt" => {
            spec.preempt = match item.as_text()? {
                "freeze" => Preempt::Freeze,
                "requeue" => Preempt::Requeue,
                "never" => Preempt::Never,
                other => {
                    return Err(item.error(format!("preempt={other}: expected freeze, requeue or never")));
                }
            }
        }
        "reads" => spec.reads.extend(paths(item)?),
        "writes" => spec.writes.extend(paths(item)?),
        "network" => spec.network = item.as_bool()?,
        "pids" => spec.pids = Some(item.as_number(1..=PIDS_MAX)?),
        "sandbox" => {
            spec.sandbox = Some(match item.as_text()? {
                "full" => Sandbox::Full,
                "light" => Sandbox::Light,
                "host" => Sandbox::Host,
                other => return Err(item.error(format!("sandbox={other}: expected full, light or host"))),
            })
        }
        "on" => spec.on.extend(item.as_words()?),
        "with" => spec.with.extend(item.as_words()?),
        "apart" => spec.apart.extend(item.as_words()?),
        _ if service::KEYS.contains(&key) => service::set(spec, key, item)?,
        _ if kernel::KEYS.contains(&key) => {
            return Err(item.error(format!(
                "{key}: this key is not allowed in a script; use a TOML, YAML or JSON job file"
            )));
        }
        _ => return Err(item.error(format!("unknown key {key:?}; keys: {KEYS}"))),
    }
    Ok(())
}

fn umask(item: &SpecItem) -> Result<u32, SpecError> {
    let word = item.as_word()?;
    let mask =
        u32::from_str_radix(word.strip_prefix("0o").unwrap_or(word), 8).ok().filter(|&mask| mask <= 0o777);
    mask.ok_or_else(|| {
        item.error(format!("umask={word}: expected an octal mask, such as \"002\" or \"077\""))
    })
}

/// Parses `gpus`. Returns the number of GPUs and, for a fraction of one GPU, the fraction in thousandths.
fn gpus(item: &SpecItem) -> Result<(u32, Option<u32>), SpecError> {
    let word = item.as_word()?;
    let Some((whole, places)) = word.split_once('.') else {
        return Ok((item.as_number(0..=CPUS_MAX)?, None));
    };
    let milli = units::digits(&format!("{places:0<3}")).filter(|_| (1..=3).contains(&places.len()));
    match milli.and_then(|milli| u32::try_from(milli).ok()) {
        Some(0) => Ok((SpecItem::text(item.line, whole).as_number(0..=CPUS_MAX)?, None)),
        Some(milli) if matches!(whole, "" | "0") => Ok((1, Some(milli))),
        _ => {
            Err(item
                .error(format!("gpus={word}: expected a whole number, or a fraction from 0.001 to 0.999")))
        }
    }
}

/// Parses `checkpoint`, which is either `SIGNAL:TIME` or a table with `signal` and `every`.
fn checkpoint(item: &SpecItem) -> Result<Checkpoint, SpecError> {
    let wrong = "checkpoint: expected a signal and an interval, such as USR1:10m or { signal = \"USR1\", \
        every = \"10m\" }";
    let (signal, every) = match &item.value {
        SpecValue::Table(table) => match &table[..] {
            [(first, one), (second, other)] if first == "signal" && second == "every" => {
                (one.as_word()?, other.as_word()?)
            }
            [(first, one), (second, other)] if first == "every" && second == "signal" => {
                (other.as_word()?, one.as_word()?)
            }
            _ => return Err(item.error(wrong)),
        },
        _ => item.as_word()?.split_once(':').ok_or_else(|| item.error(wrong))?,
    };
    let signal = self::signal(item, signal)?;
    let every_secs = units::seconds(every).map_err(|why| item.error(format!("checkpoint={why}")))?;
    Ok(Checkpoint { signal, every_secs, is_once: false })
}

/// Parses a checkpoint signal, given by name or number.
pub(super) fn signal(item: &SpecItem, name: &str) -> Result<i32, SpecError> {
    let is_it =
        |&&(own, number): &&(&str, i32)| own == name.trim_start_matches("SIG") || name.parse() == Ok(number);
    let found = SIGNALS.iter().find(is_it);
    let found =
        found.ok_or_else(|| item.error(format!("signal {name}: expected HUP, INT, USR1, USR2 or TERM")))?;
    Ok(found.1)
}

fn add_dependencies(spec: &mut Spec, how: DependencyKind, item: &SpecItem) -> Result<(), SpecError> {
    spec.after.extend(item.as_words()?.into_iter().map(|job| (how, job)));
    if spec.after.len() > limits::JOB_AFTER_MAX {
        return Err(item.error(format!("a job can depend on at most {} jobs", limits::JOB_AFTER_MAX)));
    }
    Ok(())
}

/// Parses one absolute path or a list of them. A string is not split at commas, because paths may contain
/// commas.
fn paths(item: &SpecItem) -> Result<Vec<String>, SpecError> {
    let paths = match &item.value {
        SpecValue::Text(_) => vec![item.as_text()?.to_owned()],
        _ => item.as_texts()?,
    };
    paths.iter().map(|path| path_of(item, path)).collect()
}

fn path_of(item: &SpecItem, path: &str) -> Result<String, SpecError> {
    if path.starts_with('/') {
        return Ok(path.to_owned());
    }
    Err(item.error(format!("{path:?}: expected an absolute path, such as /kos/mem/data")))
}

/// Parses the file name pattern of `output` or `error`.
fn output_pattern(item: &SpecItem) -> Result<String, SpecError> {
    let file = item.as_text()?;
    file_pattern::check(file).map_err(|why| item.error(why))?;
    Ok(file.to_owned())
}

fn url(item: &SpecItem) -> Result<String, SpecError> {
    let url = item.as_text()?;
    let is_url = ["http://", "https://"].iter().any(|scheme| url.starts_with(scheme));
    if is_url && url.len() <= URL_BYTES_MAX && !url.contains(|c: char| c.is_control() || c.is_whitespace()) {
        return Ok(url.to_owned());
    }
    Err(item.error(format!(
        "callback={url}: expected an http:// or https:// URL of at most {URL_BYTES_MAX} bytes"
    )))
}

fn name(item: &SpecItem) -> Result<String, SpecError> {
    let name = item.as_word()?;
    if name.is_empty() || name.len() > limits::NAME_BYTES_MAX || name.contains(char::is_control) {
        let max = limits::NAME_BYTES_MAX;
        return Err(item.error(format!("a name must have 1 to {max} bytes and no control characters")));
    }
    Ok(name.to_owned())
}

fn command(item: &SpecItem) -> Result<Vec<String>, SpecError> {
    let words = match &item.value {
        SpecValue::Text(_) | SpecValue::Bool(..) => {
            vec!["/bin/sh".to_owned(), "-c".to_owned(), item.as_typed()?.to_owned()]
        }
        _ => item.as_texts()?,
    };
    match words.first() {
        Some(program) if !program.is_empty() => Ok(words),
        _ => Err(item.error("command: the program name is empty")),
    }
}

/// Parses `env`, which is a table, a `NAME=VALUE` or `NAME` string, or a list of such strings.
fn environment(spec: &mut Spec, item: &SpecItem) -> Result<(), SpecError> {
    let words = match &item.value {
        SpecValue::Text(text) => vec![text.clone()],
        SpecValue::List(_) => item.as_texts()?,
        _ => return item.as_table()?.iter().try_for_each(|(name, value)| variable(spec, name, value)),
    };
    for word in words {
        match word.split_once('=') {
            Some((name, value)) => variable(spec, name, &SpecItem::text(item.line, value))?,
            None if ["HOME", "USER"].contains(&&*word) || word.starts_with("KOS_") => {
                return Err(item.error(format!("env: {word} is set by kosfs and cannot be inherited")));
            }
            None => spec.inherited_names.push(word),
        }
    }
    Ok(())
}

pub(super) fn variable(spec: &mut Spec, name: &str, value: &SpecItem) -> Result<(), SpecError> {
    if name.is_empty() || name.contains(['=', '\0']) {
        return Err(value.error(format!("env: {name:?} is not a valid variable name")));
    }
    if name == "PATH" || name.starts_with("KOS_") {
        return Err(value.error(format!("env: {name} is set by kosfs and cannot be overridden")));
    }
    spec.env.push((name.to_owned(), value.as_typed()?.to_owned()));
    Ok(())
}
