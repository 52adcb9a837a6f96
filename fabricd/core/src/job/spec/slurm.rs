//! Applies a script's `#SBATCH` options to its specification. The table in `slurm_options` says which options exist, and
//! which of them a job honours.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::units::{self, digits};
use kos_types::{limits, resource_limits};

use super::array::{self, Array};
use super::begin::Begin;
use super::error::{SpecError, spec_error};
use super::fields::{Checkpoint, Spec};
use super::getopt::{self, Definition};
use super::ranks::RANKS_MAX;
use super::slurm_fields::{Export, Slurm, TimeLimitSignal};
use super::slurm_options::{self, Command, Effect, Row};
use super::slurm_values::{bound_gpus, bytes, is_cyclic, plain_names, time_limit_secs};
use super::tree::SpecItem;
use super::{hostlist, keys, slurm_stored};

const CPUS_MAX: u32 = 4096;
/// The label of the nodes on which jobs can run `srun`. These nodes provide jobs with the `kos` executable,
/// which implements that command.
pub const SLURM_STEPS: &str = "slurm-steps";

/// The maximum number of node names to which the ranges in `--exclude` may expand.
const EXCLUDED_MAX: usize = 1024;
/// How often a script may set `--array`. Each value can expand to 100,000 numbers.
const ARRAY_OPTIONS_MAX: u32 = 16;

const SINGLETON: &str = "singleton";

/// An option in a script's header.
pub(super) struct Directive {
    line: usize,
    row: Row,
    pub(super) value: Option<String>,
}

impl Directive {
    pub(super) const fn name(&self) -> &'static str {
        self.row.definition.name
    }
}

/// Parses and applies the `#SBATCH` lines of one script.
pub(super) struct Header {
    rows: Vec<Row>,
    known: Vec<Definition<'static>>,
    /// True if the options have the meaning that `slurm_stored` describes.
    has_old_meaning: bool,
}

impl Header {
    pub(super) fn new(has_old_meaning: bool) -> Self {
        let rows = Command::Sbatch.options();
        Self { known: rows.iter().map(|row| row.definition).collect(), rows, has_old_meaning }
    }

    pub(super) fn parse(&self, line: usize, words: &[String]) -> Result<Vec<Directive>, SpecError> {
        let parse = |words: &[String]| match getopt::parse(&self.known, words, true)? {
            (options, rest) if rest.is_empty() => Ok(options),
            (_, rest) => Err(format!("{:?}: an option must start with a dash", rest[0])),
        };
        let options = match parse(words) {
            Err(_) if self.has_old_meaning => parse(&slurm_stored::respell(&self.known, words)),
            options => options,
        };
        let options = options.map_err(|why| spec_error(line, why))?.into_iter();
        Ok(options.map(|(option, value)| Directive { line, row: self.rows[option].clone(), value }).collect())
    }

    /// Removes each option that a later one replaces. `lines` are the options of each line, the last line first.
    pub(super) fn drop_replaced<'a>(&self, lines: impl Iterator<Item = &'a mut Vec<Directive>>) {
        let mut seen = BTreeSet::new();
        for options in lines.filter(|_| !self.has_old_meaning) {
            options.reverse();
            options.retain(|option| seen.insert(slurm_options::setting(option.name())));
            options.reverse();
        }
    }

    pub(super) fn apply(&self, spec: &mut Spec, option: &Directive) -> Result<(), SpecError> {
        let mut slurm = spec.slurm.take().unwrap_or_default();
        let result = self.apply_to(&mut slurm, spec, option);
        spec.slurm = Some(slurm);
        result
    }

    fn apply_to(&self, slurm: &mut Slurm, spec: &mut Spec, option: &Directive) -> Result<(), SpecError> {
        let (name, line, value) = (option.name(), option.line, option.value.as_deref());
        match option.row.effect {
            Effect::Refused => return Err(spec_error(line, slurm_options::refusal(name))),
            Effect::Own if matches!(name, "help" | "usage" | "version" | "wrap") => {
                return Err(spec_error(line, format!("{name}: this option works only on the command line")));
            }
            Effect::Own => slurm.is_test |= name == "test-only",
            Effect::Inert => slurm.ignored.push(name),
            _ if self.has_old_meaning && slurm_stored::IGNORED.contains(&name) => slurm.ignored.push(name),
            Effect::Job | Effect::Both => slurm.set(spec, line, (name, value.unwrap_or_default()))?,
        }
        if self.has_old_meaning {
            spec.array.take_if(|array| name == "array" && *array == Array::ONE);
        } else if let Some(variable) = option.row.job_variable().filter(|_| value != Some("")) {
            slurm.variables.push((variable, value.unwrap_or("1").to_owned()));
        }
        Ok(())
    }

    /// Completes and checks what depends on several options. Call this after all options are applied.
    pub(super) fn finish(&self, spec: &mut Spec) -> Result<(), SpecError> {
        let Some(mut slurm) = spec.slurm.take() else { return Ok(()) };
        let line = slurm.size_line;
        let error = |why: String| Err(spec_error(line, why));
        if slurm.exceeds_tasks_per_node() && !self.has_old_meaning {
            let (tasks, each) = (slurm.ntasks(), slurm.per_node.unwrap_or(1));
            let (nodes, max) = (tasks.div_ceil(each), slurm.nodes_max);
            if nodes > max {
                return error(format!(
                    "{tasks} tasks with --ntasks-per-node={each} need {nodes} machines, but the job may use only {max}"
                ));
            }
            slurm.nodes = Some(nodes);
            slurm.set_node_resources(spec);
        }
        if spec.gpus == 0 && (slurm.cpus_per_gpu > 0 || slurm.mem_per_gpu.is_some()) {
            return error("--cpus-per-gpu and --mem-per-gpu need GPUs: add --gpus".into());
        }
        if let Some(cpus) = spec.cpus.filter(|&cpus| cpus > CPUS_MAX) {
            return error(format!(
                "the job needs {cpus} cores on each machine, but the limit is {CPUS_MAX}: raise --nodes"
            ));
        }
        spec.slurm = Some(slurm);
        schedule_signal(spec);
        Ok(())
    }
}

impl Slurm {
    /// Sets an option that jobs honour. An option without a value has an empty `value`.
    fn set(&mut self, spec: &mut Spec, line: usize, (key, value): (&str, &str)) -> Result<(), SpecError> {
        let item = SpecItem::text(line, value);
        let no = |why: &str| Err(spec_error(line, format!("{key}={value}: {why}")));
        let error = |why: String| spec_error(line, format!("{key}={why}"));
        let label = || Some(value.replace(char::is_control, "?"));
        match key {
            "job-name" => keys::set(spec, "name", &item)?,
            "time" => spec.time_secs = time_limit_secs(value).map_err(error)?,
            "begin" => spec.begin = Some(Begin::parse(value).map_err(error)?),
            "deadline" => self.deadline = Some(Begin::parse(value).map_err(error)?),
            "requeue" | "no-requeue" => spec.restart = key == "requeue",
            "hold" => self.is_held = true,
            "partition" => self.partition = label(),
            "account" => self.account = label(),
            "qos" => self.qos = label(),
            "exclusive" if matches!(value, "" | "exclusive" | "user" | "mcs") => self.is_exclusive = true,
            "exclusive" => return no("expected no value, user or mcs"),
            "distribution" => is_cyclic(value).map(drop).map_err(error)?,
            "gpu-bind" => bound_gpus(value).map(drop).map_err(error)?,
            "tmp" if digits(value) == Some(0) => self.tmp_bytes = 0,
            "tmp" => self.tmp_bytes = bytes(value).map_err(error)?,
            "propagate" => {
                resource_limits::selected(Some(value)).map_err(error)?;
                self.propagate = Some(value.to_owned());
            }
            "array" => {
                self.array_options += 1;
                if self.array_options > ARRAY_OPTIONS_MAX {
                    return no(&format!("a script can set this option at most {ARRAY_OPTIONS_MAX} times"));
                }
                spec.set_array(array::parse_list(value).map_err(error)?);
            }
            "dependency" => {
                value.split_terminator(',').try_for_each(|one| self.add_dependency(spec, line, one))?
            }
            "nodelist" | "constraint" | "exclude" => {
                select_nodes(spec, key, value).or_else(|why| no(&why))?
            }
            "output" | "error" => keys::set(spec, key, &item)?,
            "open-mode" if matches!(value, "append" | "truncate") => self.appends = value == "append",
            "open-mode" => return no("expected append or truncate"),
            "chdir" => self.chdir = Some(item.as_text()?.to_owned()),
            "export" => self.export = export(spec, line, value)?,
            "signal" => self.signal = Some(warning(&item, value)?),
            _ if key.contains("container-") => {
                self.container.set(&mut spec.image, key, item.as_text()?).map_err(error)?;
            }
            _ => self.set_size(spec, key, &item)?,
        }
        self.set_node_resources(spec);
        Ok(())
    }

    /// Sets an option that requests machines, cores, memory or GPUs.
    fn set_size(&mut self, spec: &mut Spec, key: &str, item: &SpecItem) -> Result<(), SpecError> {
        let (value, line) = (item.as_text()?, item.line);
        let bytes = || bytes(value).map_err(|why| item.error(format!("{key}={why}")));
        match key {
            "mem" if digits(value) == Some(0) => spec.mem_bytes = None,
            "mem" => spec.mem_bytes = Some(bytes()?),
            "mem-per-cpu" => self.mem_per_cpu = Some(bytes()?),
            "mem-per-gpu" => self.mem_per_gpu = Some(bytes()?),
            "cpus-per-task" => self.cpus_per_task = item.as_number(1..=CPUS_MAX)?,
            "cpus-per-gpu" => self.cpus_per_gpu = item.as_number(1..=CPUS_MAX)?,
            "mincpus" => self.cpus_min = item.as_number(1..=CPUS_MAX)?,
            "overcommit" => self.overcommits = true,
            "ntasks" => self.ntasks = Some(item.as_number(1..=CPUS_MAX)?),
            "ntasks-per-node" | "tasks-per-node" => self.per_node = Some(item.as_number(1..=CPUS_MAX)?),
            // For a range `MIN-MAX`, use the minimum: asking for more nodes would only lengthen the wait.
            "nodes" => {
                let (least, most) = value.split_once('-').unwrap_or((value, value));
                self.nodes = Some(SpecItem::text(line, least).as_number(1..=RANKS_MAX)?);
                self.nodes_max = most.parse().map_or(RANKS_MAX, |most: u32| most.min(RANKS_MAX));
            }
            "gres" => match value.strip_prefix("gpu") {
                Some("") => spec.gpus = 1,
                Some(of) if of.starts_with(':') => spec.gpus = self.gpus_of(&of[1..], line)?,
                _ if value.is_empty() || value.eq_ignore_ascii_case("none") => spec.gpus = 0,
                _ => {
                    let why = "the only supported generic resource is gpu, such as gres=gpu:1";
                    return Err(item.error(format!("{key}={value}: {why}")));
                }
            },
            "gpus" => self.gpus = Some(self.gpus_of(value, line)?),
            "gpus-per-node" => spec.gpus = self.gpus_of(value, line)?,
            "gpus-per-task" => self.gpus_per_task = self.gpus_of(value, line)?,
            _ => return Err(item.error(slurm_options::refusal(key))),
        }
        let counts_cores = key.contains("cpus") || key.contains("tasks");
        if counts_cores || self.counts_cores && matches!(key, "nodes" | "overcommit") {
            (spec.cpus, self.counts_cores) = (Some(self.cores_per_node(spec.gpus)), true);
        }
        self.size_line = line;
        Ok(())
    }

    fn cores_per_node(&self, gpus: u32) -> u32 {
        let tasks = if self.overcommits { 1 } else { self.tasks_per_node() };
        tasks
            .saturating_mul(self.cpus_per_task)
            .max(gpus.saturating_mul(self.cpus_per_gpu))
            .max(self.cpus_min)
    }

    /// Computes the cores, memory and GPUs needed on each machine, and stores them in `spec`.
    fn set_node_resources(&self, spec: &mut Spec) {
        if self.gpus_per_task > 0 {
            spec.gpus = self.gpus_per_task.saturating_mul(self.tasks_per_node());
        }
        if let Some(gpus) = self.gpus {
            spec.gpus = gpus.div_ceil(self.nodes());
        }
        let cpus = self.cores_per_node(spec.gpus);
        // A job that sets neither a task count nor a core count has no core limit, so that it can use idle cores.
        if (self.nodes() > 1 || self.cpus_per_gpu > 0) && spec.cpus.is_some() {
            spec.cpus = Some(cpus);
        }
        if let Some(bytes) = self.mem_per_cpu {
            spec.mem_bytes = Some(bytes.saturating_mul(cpus.into()));
        }
        if let Some(bytes) = self.mem_per_gpu {
            spec.mem_bytes = Some(bytes.saturating_mul(spec.gpus.into()));
        }
    }

    /// Adds one item of `--dependency`, such as `afterok:3:4`.
    fn add_dependency(&mut self, spec: &mut Spec, line: usize, item: &str) -> Result<(), SpecError> {
        let wrong = || {
            let kinds = "a job ID, singleton, after, afterany, afterok or afternotok, such as afterok:12";
            spec_error(line, format!("{item}: expected {kinds}"))
        };
        let mut parts = item.split(':');
        let key = match parts.next().unwrap_or_default() {
            _ if item == SINGLETON => {
                self.is_singleton = true;
                return Ok(());
            }
            "after" => {
                for job in parts {
                    let has_room = self.after_start.len() < limits::JOB_AFTER_MAX;
                    self.after_start.push(digits(job).filter(|_| has_room).ok_or_else(wrong)?);
                }
                return Ok(());
            }
            "afterany" => "after",
            key @ ("afterok" | "afternotok") => key,
            _ if digits(item).is_some() => return keys::set(spec, "after", &SpecItem::text(line, item)),
            _ => return Err(wrong()),
        };
        parts.try_for_each(|job| keys::set(spec, key, &SpecItem::text(line, job)))
    }

    /// Splits the job across several machines, and returns a specification with the resources per machine.
    /// `count` is the number of machines. Returns `None` in these cases:
    ///
    /// - The script itself sets the number of machines, or does not set the total number of processes.
    /// - `count` is less than 2, or greater than the job's number of processes.
    pub(super) fn split_across_machines(&self, spec: &Spec, count: u32) -> Option<Spec> {
        let is_open = self.nodes.is_none() && self.ntasks.is_some() && (2..=self.ntasks()).contains(&count);
        let mut spec = is_open.then(|| spec.clone())?;
        self.clone().set_nodes(&mut spec, count);
        Some(spec)
    }

    /// Makes these the options of `spec`, with another number of machines.
    pub(super) fn set_nodes(mut self, spec: &mut Spec, count: u32) {
        self.nodes = Some(count);
        self.set_node_resources(spec);
        spec.slurm = Some(self);
    }

    /// Parses a GPU count written as `N` or `TYPE:N`. Stores the type, and returns the count.
    fn gpus_of(&mut self, value: &str, line: usize) -> Result<u32, SpecError> {
        let (of_type, count) = match value.rsplit_once(':') {
            None if digits(value).is_none() => (value, "1"),
            found => found.unwrap_or(("", value)),
        };
        self.gpu_type = (!of_type.is_empty()).then(|| of_type.to_owned());
        SpecItem::text(line, count).as_number(0..=CPUS_MAX)
    }
}

/// Translates `--nodelist`, `--constraint` or `--exclude` to labels.
fn select_nodes(spec: &mut Spec, key: &str, value: &str) -> Result<(), String> {
    match key {
        _ if value.is_empty() => {}
        "nodelist" if plain_names(value).is_some_and(|names| names.eq([value])) => {
            spec.on.push(format!("host={value}"));
        }
        "nodelist" => {
            return Err("only a single host name is supported; select several nodes with --constraint".into());
        }
        "constraint" => {
            let labels = plain_names(value)
                .ok_or("expected node labels joined by &; alternatives and counts are not supported")?;
            spec.on.extend(labels.map(str::to_owned));
        }
        _ => {
            let nodes = hostlist::expand_at_most(value, EXCLUDED_MAX.saturating_sub(spec.on.len() / 2))
                .ok()
                .filter(|nodes| nodes.iter().all(|node| plain_names(node).is_some()))
                .ok_or_else(|| format!("expected at most {EXCLUDED_MAX} node names, such as a,gpu[1-3]"))?;
            spec.on.extend(nodes.iter().flat_map(|node| [format!("!node={node}"), format!("!host={node}")]));
        }
    }
    Ok(())
}

/// Parses `--signal=[B:]SIGNAL[@SECONDS]`. With `B:`, the signal goes to the batch script. `SECONDS` is how
/// long before the time limit the signal is sent, and defaults to 60.
fn warning(item: &SpecItem, value: &str) -> Result<TimeLimitSignal, SpecError> {
    let (to_script, signal) = value.strip_prefix("B:").map_or((false, value), |signal| (true, signal));
    let (signal, before) = signal.split_once('@').unwrap_or((signal, "60"));
    let before = digits(before).or_else(|| units::seconds(before).ok()).ok_or_else(|| {
        item.error(format!("signal={value}: expected a signal and seconds, such as USR2@90 or B:USR2@90"))
    })?;
    Ok(TimeLimitSignal { signal: keys::signal(item, signal)?, before_secs: before, to_script })
}

/// Schedules the signal that `--signal` asks for, which warns a job shortly before its time limit. This
/// reuses the mechanism for periodic checkpoint signals, but sends the signal only once. Call this after all
/// lines are parsed.
pub(super) fn schedule_signal(spec: &mut Spec) {
    let Some(warning) = spec.slurm.as_ref().and_then(|slurm| slurm.signal) else { return };
    let after = spec.time_secs.map(|time| time.saturating_sub(warning.before_secs).max(1));
    spec.checkpoint =
        after.map(|every_secs| Checkpoint { signal: warning.signal, every_secs, is_once: true });
}

/// Parses `--export`: `ALL`, `NONE`, or a list of `NAME` and `NAME=VALUE` items.
fn export(spec: &mut Spec, line: usize, value: &str) -> Result<Export, SpecError> {
    let (mut names, mut is_all) = (Vec::new(), false);
    for one in value.split(',') {
        match one.split_once('=') {
            Some((name, value)) => keys::variable(spec, name, &SpecItem::text(line, value))?,
            None if one.eq_ignore_ascii_case("ALL") => is_all = true,
            None if one.is_empty() || ["NONE", "NIL"].iter().any(|none| one.eq_ignore_ascii_case(none)) => {}
            None => names.push(one.to_owned()),
        }
    }
    Ok(match names.is_empty() {
        _ if is_all => Export::All,
        true => Export::Nothing,
        false => Export::Named(names),
    })
}
