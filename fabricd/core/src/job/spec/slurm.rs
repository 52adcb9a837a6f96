//! Parses Slurm's `#SBATCH` options.
//!
//! Options that only concern Slurm's queues are accepted and ignored. Unsupported options that could change
//! the job's result are rejected, and are all reported together.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use kos_types::resource_limits;
use kos_types::units::{self, digits};

use super::begin::Begin;
use super::error::{SpecError, spec_error};
use super::fields::{Checkpoint, Spec};
use super::hostlist;
use super::ranks::RANKS_MAX;
use super::slurm_fields::{Export, Slurm, TimeLimitSignal};
use super::tree::SpecItem;
use super::{array, keys};

/// The `#SBATCH` options that are accepted but ignored. There are two lists. The options in `IGNORED_OPTIONS`
/// always take a value. The options in `IGNORED_FLAGS` take an optional value, which must be written as
/// `--option=value`.
const IGNORED_OPTIONS: &str = " partition p account A qos q mail-type mail-user comment wckey reservation clusters M priority hint \
     distribution m threads-per-core cores-per-socket sockets-per-node ntasks-per-core ntasks-per-socket mincpus mem-bind \
     cpu-freq acctg-freq profile power switches time-min deadline delay-boot prefer kill-on-invalid-dep \
     wait-all-nodes core-spec S thread-spec ";
const IGNORED_FLAGS: &str = " exclusive nice oversubscribe s overcommit O contiguous spread-job use-min-nodes get-user-env parsable \
     verbose v quiet Q ";
const CPUS_MAX: u32 = 4096;
/// The label of the nodes on which jobs can run `srun`. These nodes provide jobs with the `kos` executable,
/// which implements that command.
pub const SLURM_STEPS: &str = "slurm-steps";

/// The maximum number of node names to which the ranges in `--exclude` may expand.
const EXCLUDED_MAX: usize = 1024;
/// How often a script may set `--array`. Each value can expand to 100,000 numbers.
const ARRAY_OPTIONS_MAX: u32 = 16;

const SINGLETON: &str = "singleton";

/// Applies the options of one `#SBATCH` line, written as `--key=value`, `--key value`, `-k value` or
/// `-kvalue`. Errors are appended to `all`.
pub(super) fn set(spec: &mut Spec, line: usize, words: &[String], all: &mut Vec<SpecError>) {
    let mut slurm = spec.slurm.take().unwrap_or_default();
    let mut words = words.iter().map(String::as_str).peekable();
    while let Some(word) = words.next() {
        let (key, value) = match word.strip_prefix("--") {
            Some(long) => long.split_once('=').map_or((long, None), |(key, value)| (key, Some(value))),
            None => match word.strip_prefix('-').and_then(|short| short.split_at_checked(1)) {
                Some((key, "")) => (key, None),
                Some((key, value)) => (key, Some(value)),
                None => {
                    all.push(spec_error(line, format!("{word:?}: an option must start with a dash")));
                    continue;
                }
            },
        };
        let is_in = |list: &str| list.contains(&format!(" {key} "));
        if key == "requeue" || key == "no-requeue" {
            spec.restart = key == "requeue";
            continue;
        }
        if matches!((key, value), ("hold" | "H", None)) {
            slurm.is_held = true;
            continue;
        }
        if value.is_none() && slurm.container.set_flag(key) {
            continue;
        }
        let value = value.or_else(|| {
            (key == "propagate" && words.peek().is_none_or(|next| next.starts_with('-'))).then_some("ALL")
        });
        if is_in(IGNORED_FLAGS) {
            slurm.ignored.push(key.to_owned());
            continue;
        }
        let Some(value) = value.or_else(|| words.next_if(|next| !next.starts_with("--"))) else {
            all.push(spec_error(
                line,
                format!("{word} needs a value or is not supported: add a value, or remove the option"),
            ));
            continue;
        };
        if is_in(IGNORED_OPTIONS) {
            let label = Some(value.replace(char::is_control, "?"));
            match key {
                "partition" | "p" => slurm.partition = label,
                "account" | "A" => slurm.account = label,
                "qos" | "q" => slurm.qos = label,
                _ => {}
            }
            slurm.ignored.push(key.to_owned());
        } else if let Err(refused) = slurm.set(spec, line, (key, value)) {
            all.push(refused);
        }
    }
    spec.slurm = Some(slurm);
}

impl Slurm {
    fn set(&mut self, spec: &mut Spec, line: usize, (key, value): (&str, &str)) -> Result<(), SpecError> {
        let item = SpecItem::text(line, value);
        let no = |why: &str| Err(spec_error(line, format!("{key}={value}: {why}")));
        let error = |why: String| spec_error(line, format!("{key}={why}"));
        match key {
            "job-name" | "J" => keys::set(spec, "name", &item)?,
            "time" | "t" => spec.time_secs = time_limit_secs(value).map_err(error)?,
            "begin" | "b" => spec.begin = Some(Begin::parse(value).map_err(error)?),
            "nodelist" | "w" if plain_names(value).is_some_and(|names| names.eq([value])) => {
                spec.on.push(format!("host={value}"))
            }
            "nodelist" | "w" => {
                return no("only a single host name is supported; select several nodes with --constraint");
            }
            "mem" if digits(value) == Some(0) => spec.mem_bytes = None,
            "mem" => spec.mem_bytes = Some(bytes(value).map_err(error)?),
            "tmp" if digits(value) == Some(0) => self.tmp_bytes = 0,
            "tmp" => self.tmp_bytes = bytes(value).map_err(error)?,
            "propagate" => {
                resource_limits::selected(Some(value)).map_err(error)?;
                self.propagate = Some(value.to_owned());
            }
            "mem-per-cpu" => self.mem_per_cpu = Some(bytes(value).map_err(error)?),
            "cpus-per-task" | "c" => self.cpus_per_task = item.as_number(1..=CPUS_MAX)?,
            "ntasks" | "n" => self.ntasks = Some(item.as_number(1..=CPUS_MAX)?),
            "ntasks-per-node" | "tasks-per-node" => self.per_node = Some(item.as_number(1..=CPUS_MAX)?),
            // For a range `MIN-MAX`, use the minimum: asking for more nodes would only lengthen the wait.
            "nodes" | "N" => {
                let least = value.split('-').next().unwrap_or_default();
                self.nodes = Some(SpecItem::text(line, least).as_number(1..=RANKS_MAX)?);
            }
            "gres" => match value.strip_prefix("gpu") {
                Some("") => spec.gpus = 1,
                Some(of) if of.starts_with(':') => spec.gpus = self.gpus_of(&of[1..], line)?,
                _ => return no("the only supported generic resource is gpu, such as gres=gpu:1"),
            },
            "gpus" | "G" => self.gpus = Some(self.gpus_of(value, line)?),
            "gpus-per-node" => spec.gpus = self.gpus_of(value, line)?,
            "gpus-per-task" => self.gpus_per_task = self.gpus_of(value, line)?,
            "array" | "a" => {
                self.array_options += 1;
                if self.array_options > ARRAY_OPTIONS_MAX {
                    return no(&format!("a script can set this option at most {ARRAY_OPTIONS_MAX} times"));
                }
                let array = array::parse_list(value).map_err(error)?;
                spec.array = array::Array { batch: spec.array.batch, ..array };
            }
            "dependency" | "d" => {
                self.is_singleton |= value.split(',').any(|one| one == SINGLETON);
                dependency(spec, line, value)?;
            }
            "constraint" | "C" => match plain_names(value) {
                Some(labels) => spec.on.extend(labels.map(str::to_owned)),
                None => {
                    return no("expected node labels joined by &; alternatives and counts are not supported");
                }
            },
            "exclude" | "x" => {
                let nodes = hostlist::expand_at_most(value, EXCLUDED_MAX.saturating_sub(spec.on.len() / 2));
                let Some(nodes) =
                    nodes.ok().filter(|nodes| nodes.iter().all(|node| plain_names(node).is_some()))
                else {
                    return no(&format!("expected at most {EXCLUDED_MAX} node names, such as a,gpu[1-3]"));
                };
                spec.on
                    .extend(nodes.iter().flat_map(|node| [format!("!node={node}"), format!("!host={node}")]));
            }
            "output" | "o" => keys::set(spec, "output", &item)?,
            "error" | "e" => keys::set(spec, "error", &item)?,
            "open-mode" if matches!(value, "append" | "truncate") => self.appends = value == "append",
            "chdir" | "D" => self.chdir = Some(item.as_text()?.to_owned()),
            "container-image" | "container-mounts" | "container-workdir" | "container-name"
            | "container-env" => self.container.set(&mut spec.image, key, item.as_text()?).map_err(error)?,
            "export" => self.export = export(spec, line, value)?,
            "signal" => self.signal = Some(warning(&item, value)?),
            _ => {
                return Err(spec_error(
                    line,
                    format!(
                        "{key}: this option is not supported, and ignoring it could change the result: \
                         remove it (see docs/guides/slurm.md)"
                    ),
                ));
            }
        }
        let redistributes = matches!(key, "nodes" | "N") && self.cores_line.is_some();
        if redistributes
            || matches!(key, "cpus-per-task" | "c" | "ntasks" | "n" | "ntasks-per-node" | "tasks-per-node")
        {
            spec.cpus = Some(self.tasks_per_node().saturating_mul(self.cpus_per_task));
            self.cores_line = Some(line);
        }
        self.set_node_resources(spec);
        Ok(())
    }

    /// Computes the cores, memory and GPUs needed on each machine, and stores them in `spec`.
    fn set_node_resources(&self, spec: &mut Spec) {
        let cpus = self.tasks_per_node().saturating_mul(self.cpus_per_task);
        // If the job spans several machines, set its core limit to the cores needed per machine. If the job
        // has no core limit, leave the limit unset so that the job can use idle cores. This is the case when
        // the script sets neither a task count nor a core count.
        if self.nodes() > 1 && spec.cpus.is_some() {
            spec.cpus = Some(cpus);
        }
        if let Some(bytes) = self.mem_per_cpu {
            spec.mem_bytes = Some(bytes.saturating_mul(cpus.into()));
        }
        if self.gpus_per_task > 0 {
            spec.gpus = self.gpus_per_task.saturating_mul(self.tasks_per_node());
        }
        if let Some(gpus) = self.gpus {
            spec.gpus = gpus.div_ceil(self.nodes());
        }
    }

    /// Splits the job across several machines, and returns a specification with the resources per machine.
    /// `count` is the number of machines. Returns `None` in these cases:
    ///
    /// - The script itself sets the number of machines, or does not set the total number of processes.
    /// - `count` is less than 2, or greater than the job's number of processes.
    pub(super) fn split_across_machines(&self, spec: &Spec, count: u32) -> Option<Spec> {
        let is_open = self.nodes.is_none() && self.ntasks.is_some() && (2..=self.ntasks()).contains(&count);
        let mut spec = is_open.then(|| spec.clone())?;
        let slurm = Self { nodes: Some(count), ..self.clone() };
        slurm.set_node_resources(&mut spec);
        spec.slurm = Some(slurm);
        Some(spec)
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

/// Checks that the job does not ask for too many cores per machine. Call this after all lines are parsed,
/// because a later option can spread the tasks over more machines.
pub(super) fn check_cores(spec: &Spec) -> Result<(), SpecError> {
    match spec.slurm.as_ref().and_then(|slurm| slurm.cores_line).zip(spec.cpus) {
        Some((line, cpus)) if cpus > CPUS_MAX => Err(spec_error(
            line,
            format!("the job needs {cpus} cores on each machine, but the limit is {CPUS_MAX}: raise --nodes"),
        )),
        _ => Ok(()),
    }
}

/// Splits a list of names at `,` and `&`. Slurm allows further operators in such lists, such as `|`. Returns
/// `None` if the list uses any of those.
fn plain_names(list: &str) -> Option<impl Iterator<Item = &str>> {
    let is_plain = list.chars().all(|c| c.is_alphanumeric() || "-_.=,&".contains(c));
    is_plain.then(|| list.split([',', '&']).filter(|name| !name.is_empty()))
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

fn dependency(spec: &mut Spec, line: usize, value: &str) -> Result<(), SpecError> {
    value.split(',').filter(|one| *one != SINGLETON).try_for_each(|one| {
        let mut parts = one.split(':');
        let how = match parts.next() {
            Some("afterany") => "after",
            Some(how @ ("afterok" | "afternotok")) => how,
            _ => {
                return Err(spec_error(
                    line,
                    format!("{one}: expected singleton, afterany, afterok or afternotok, such as afterok:12"),
                ));
            }
        };
        parts.try_for_each(|job| keys::set(spec, how, &SpecItem::text(line, job)))
    })
}

/// Parses a time limit: `MINUTES`, `MINUTES:SECONDS`, `HH:MM:SS`, `DAYS-HH`, `DAYS-HH:MM` or `DAYS-HH:MM:SS`.
/// Returns `None` for an unlimited time.
///
/// # Errors
/// Returns a message that quotes the invalid value and lists the accepted forms.
pub fn time_limit_secs(value: &str) -> Result<Option<u64>, String> {
    if matches!(value, "0" | "UNLIMITED" | "INFINITE") {
        return Ok(None);
    }
    let (days, clock) = value.split_once('-').map_or((None, value), |(days, clock)| (Some(days), clock));
    let parts: Option<Vec<u64>> = clock.split(':').map(digits).collect();
    let secs = match (days, parts.as_deref()) {
        (None, Some(&[m])) => m.checked_mul(60),
        (None, Some(&[m, s])) => m.checked_mul(60).and_then(|secs| secs.checked_add(s)),
        (None, Some(&[_, _, _])) => units::seconds(value).ok(),
        (None, None) if value.ends_with(char::is_alphabetic) => units::seconds(value).ok(),
        (Some(days), Some(&[h, ref rest @ ..])) if rest.len() < 3 => {
            let of = |at: usize| rest.get(at).copied().unwrap_or(0);
            let units = [(digits(days), 86_400), (Some(h), 3600), (Some(of(0)), 60), (Some(of(1)), 1)];
            units.into_iter().try_fold(0_u64, |sum, (count, secs)| sum.checked_add(count?.checked_mul(secs)?))
        }
        _ => None,
    };
    secs.and_then(|secs| units::seconds(&secs.to_string()).ok()).map(Some).ok_or_else(|| {
        format!("{value}: expected minutes or a time such as 90:00, 2:00:00 or 1-12:00:00, up to one year")
    })
}

/// Parses a memory size. The unit is case-insensitive and defaults to megabytes.
fn bytes(value: &str) -> Result<u64, String> {
    let word = value.to_ascii_uppercase();
    let unit = |word: &str| word.ends_with(['K', 'M', 'G', 'T']);
    let word = word.strip_suffix('B').filter(|word| unit(word)).unwrap_or(&word);
    let found = match digits(word) {
        Some(_) => units::bytes(&format!("{word}M")),
        None => units::bytes(word).or_else(|_| units::bytes(value)),
    };
    found.map_err(|_| format!("{value}: expected megabytes or a size such as 512M, 16G or 16gb"))
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::super::file_pattern::{PatternValues, fill};
    use super::super::parse;
    use super::*;

    fn good(options: &str) -> Spec {
        let text =
            options.split('|').fold("#!/bin/bash\n".to_owned(), |text, one| text + "#SBATCH " + one + "\n");
        parse(text.as_bytes()).unwrap_or_else(|e| panic!("{text}: {e}"))
    }

    #[test]
    fn queue_options_are_ignored_and_listed() {
        let spec =
            good("-p long --account=me   # a comment|--qos high --mail-type=END,FAIL --exclusive -J 'a b'");
        assert_eq!(spec.name.as_deref(), Some("a b"));
        let slurm = Slurm {
            ignored: ["p", "account", "qos", "mail-type", "exclusive"].map(str::to_owned).into(),
            partition: Some("long".into()),
            account: Some("me".into()),
            qos: Some("high".into()),
            ..Slurm::default()
        };
        assert_eq!(Spec { name: None, ..spec }, Spec { slurm: Some(slurm), ..Spec::default() });
    }

    #[test]
    fn exclude_takes_ranges() {
        assert_eq!(good("-x n[09-10]").on, ["!node=n09", "!host=n09", "!node=n10", "!host=n10"]);
        assert!(parse(b"#!/bin/sh\n#SBATCH -x a[1-999] -x b[1-999]").is_err());
    }

    #[test]
    fn unsupported_options_are_reported_together() {
        let text =
            "#!/bin/sh\n#SBATCH --nodelist=a,b\n#SBATCH --mem=1G\n#SBATCH --licenses=x --constraint=x|y\n";
        let error = parse(text.as_bytes()).expect_err("refused").to_string();
        let begins: Vec<_> = error.lines().map(|line| &line[..line.len().min(15)]).collect();
        assert_eq!(begins, ["line 2: nodelis", "line 4: license", "line 4: constra"], "{error}");
    }

    #[test]
    fn one_script_has_the_cores_of_all_its_tasks() {
        let all = |options| {
            let spec = good(options);
            (spec.cpus, spec.mem_bytes, spec.gpus)
        };
        assert_eq!(all("--ntasks=4"), (Some(4), None, 0));
        assert_eq!(all("-N 1 -n4 -c2 --mem-per-cpu=1G --gpus-per-task=1"), (Some(8), Some(8 << 30), 4));
        assert_eq!(all("--nodes=1 --ntasks-per-node=8 --mem=0"), (Some(8), None, 0));
        assert_eq!(all("-N 2 -n 6 -c 2 --gpus=4"), (Some(6), None, 2), "of each machine");
        assert_eq!(all("--nodes=2-4 --ntasks-per-node=3 --mem-per-cpu=1G"), (Some(3), Some(3 << 30), 0));
        let ranks = |options| good(options).ranks.map(|ranks| (ranks.count, ranks.has_steps));
        assert_eq!(
            [ranks("-N3"), ranks("-N3 -n2"), ranks("-N1 -n9")],
            [Some((3, true)), Some((2, true)), None]
        );
        assert_eq!(all("--gres=gpu:a100:2 --mem=16gb"), (None, Some(16 << 30), 2));
        assert_eq!(all("--gres=gpu|--mem=512000K"), (None, Some(500 << 20), 1));
        assert_eq!(all("--comment=it's|--mem=64Mi"), (None, Some(64 << 20), 0));
        assert_eq!(all("--gpus=h200:3"), (None, None, 3));
    }

    #[test]
    fn a_signal_comes_once_before_the_time_is_over() {
        let parsed = |options: &str| {
            let spec = good(options);
            let to_script = spec.slurm.and_then(|slurm| slurm.signal).map(|warning| warning.to_script);
            (to_script, spec.checkpoint.map(|parsed| (parsed.signal, parsed.every_secs, parsed.is_once)))
        };
        assert_eq!(parsed("--signal=USR2@90|--time=2"), (Some(false), Some((12, 30, true))));
        assert_eq!(parsed("--signal B:SIGUSR1 -t 5"), (Some(true), Some((10, 240, true))));
        assert_eq!(parsed("--signal=10@900 -t 5"), (Some(false), Some((10, 1, true))), "as soon as it can");
        assert_eq!(parsed("--signal=USR2@90"), (Some(false), None), "its time is never over");
        for wrong in ["KILL@9", "USR1@x", "R:USR1@9"] {
            let text = alloc::format!("#!/bin/sh\n#SBATCH --signal={wrong}\n");
            assert!(parse(text.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn times_and_arrays_use_slurm_syntax() {
        for (time, secs) in [
            ("90", 5400),
            ("90:00", 5400),
            ("2:00:00", 7200),
            ("1-0", 86_400),
            ("1-02:03", 93_780),
            ("1-0:0:1", 86_401),
        ] {
            assert_eq!(good(&format!("-t {time}")).time_secs, Some(secs), "{time}");
        }
        assert_eq!(good("--time=UNLIMITED").time_secs, None);
        let numbers = |array: &str| {
            let array = good(&format!("--array={array}")).array;
            let numbers: Vec<u32> = (0..array.batches()).map(|index| array.number(index)).collect();
            (numbers, array.last(array.count - 1), array.at_once)
        };
        assert_eq!(numbers("1,3,5-7%2"), (vec![1, 3, 5, 6, 7], 7, 2));
        assert_eq!(numbers("9,0-8:4,4"), (vec![0, 4, 8, 9], 9, u32::MAX));
        assert_eq!(numbers("5%1"), (vec![5], 5, 1));
        assert_eq!(numbers("5"), (vec![5], 5, u32::MAX));
    }

    #[test]
    fn files_and_variables() {
        let spec = good("--output=%x-%j.out -e %A_%3a --chdir=/kos/mem|--export=ALL,A=b,C=");
        let slurm = spec.slurm.expect("its lines");
        assert_eq!(slurm.chdir.as_deref(), Some("/kos/mem"));
        assert_eq!(spec.env, [("A".to_owned(), "b".to_owned()), ("C".to_owned(), String::new())]);
        assert_eq!(slurm.export, Export::All);
        let exported = |of: &str| good(&format!("--export={of}")).slurm.expect("its lines").export;
        for none in ["NONE", "none", "A=b", "NIL"] {
            assert_eq!(exported(none), Export::Nothing, "{none}");
        }
        assert_eq!(exported("A,B=1,C"), Export::Named(vec!["A".to_owned(), "C".to_owned()]));
        let of = PatternValues { job: 12, id: 20, task: Some(7), name: "sum", user: "me", node: "n1" };
        let names =
            [spec.output, spec.error, Some("%u/%N-%5j-%b-100%%.txt".to_owned()), Some("a\\%j".to_owned())];
        let names = names.map(|name| fill(&name.expect("a pattern"), &of).expect("known"));
        assert_eq!(names, ["sum-20.out", "12_007", "me/n1-00020-7-100%.txt", "a%j"]);
        assert_eq!(["%", "%q", "a%9"].map(|name| fill(name, &of)), [const { None }; 3]);
    }

    #[test]
    fn core_limit_does_not_depend_on_option_order() {
        for options in ["-N 64 -n 512 -c 16", "-n 512 -c 16|-N 64", "-c 16 --tasks-per-node=8 -N 64"] {
            assert_eq!(good(options).cpus, Some(128), "{options}");
        }
        for options in ["-n 512 -c 32 -N 2", "-N 2 -n 512 -c 32", "-N 64 -n 512 -c 16 -N 1"] {
            let refused = parse(format!("#!/bin/sh\n#SBATCH {options}\n").as_bytes()).expect_err(options);
            assert!(refused.to_string().contains("8192 cores"), "{refused}");
        }
    }

    #[test]
    fn constraints_and_exclusions_become_labels() {
        assert_eq!(good("-C a100&ib -x n1").on, ["a100", "ib", "!node=n1", "!host=n1"]);
    }
}
