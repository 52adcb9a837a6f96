//! Slurm compatibility for scripts with `#SBATCH` lines: the `SLURM_*` variables, `srun`, and the output and
//! error files.

use std::path::Path;

use kos_core::job::spec::file_pattern::{PatternValues, fill};
use kos_core::job::spec::{self, Spec};
use kos_kernels::Attempt;
use kos_types::{Job, Time};

use super::slurm_scripts::SLURM_COMMANDS;
use crate::jobs::agent_protocol::AgentInfo;

/// A bash wrapper that runs a program and copies its stdout and stderr to files. Its arguments are:
///
/// - `$1` and `$2`: the files for stdout and stderr. An empty name means no copy, and `/dev/null` no output at all.
/// - `$3`: a signal to forward to the processes that `srun` started. It may be empty. Other signals are
///   forwarded to the program.
/// - `$4` and `$5`: whether to truncate each file.
/// - `$6`: whether the files are optional. If a required file cannot be created, the attempt fails before the
///   program starts.
/// - The remaining arguments: the program's command line.
///
/// If both files are the same, stderr is merged into stdout, because two pipes would lose the order of
/// writes. If leftover child processes keep the output open, the wrapper waits at most five seconds.
///
/// `kos` makes the copies (`tools/src/slurm/copy_output.rs`). Where the launcher does not provide it, as in the light
/// sandbox, `tee` does, which cannot wait for space. Both send SIGURG if output is lost, and the task then fails.
///
/// SIGTERM ends a shell script at once, while the programs that it has started may still save their state. If the job is
/// being terminated, the wrapper therefore waits for the script's whole process group. Only then does SIGTERM reach the
/// child `kos_witness`, and the program, which must not get it twice. A SIGTERM that `--signal` asks for goes to the
/// wrapper alone, which forwards it.
///
/// The wrapper runs with `bash -p`, so that the submitter's shell settings affect only the program.
const OUTPUT_WRAPPER: &str = r#"kos_out=$1 kos_err=$2 kos_steps=$3 kos_ending= kos_lost= kos_copies=() kos_copier=$KOS_COPIER
unset KOS_COPIER
[ -z "$kos_out" ] || [ "$kos_out" != "$kos_err" ] || kos_err='&1'
prepare() {
    case $1 in ''|'&1') return; esac
    mkdir -p -- "$(dirname -- "$1")"
    [ -p "$1" ] || if [ "$2" = true ]; then : > "$1"; else : >> "$1"; fi
}
prepare "$kos_out" "$4" && prepare "$kos_err" "$5" || if [ "$6" = true ]; then kos_out=; else exit 1; fi
shift 6
trap 'kos_lost=yes' URG
copy() {
    trap '' HUP INT USR1 USR2 TERM
    [ -z "$kos_copier" ] ||
        exec ${KOS_LOADER:+"$KOS_LOADER" --library-path "${KOS_LOADER%/*}"} "$kos_copier" slurm-command copy-output -- "$1"
    tee -a -- "$1" || { kill -URG $$; exec cat > /dev/null; }
}
exec 3>&1 4>&2
case $kos_out in '') ;; /dev/null) exec > /dev/null ;; *) exec > >(copy "$kos_out" >&3); kos_copies+=($!) ;; esac
case $kos_err in
'') ;; '&1') exec 2>&1 ;; /dev/null) exec 2> /dev/null ;; *) exec 2> >(copy "$kos_err" >&4); kos_copies+=($!) ;;
esac
set -m
"$@" 3>&- 4>&- &
program=$!
exec > /dev/null 2>&1 3>&- 4>&-
set +m
sleep 2147483647 & kos_witness=$!
terminate() {
    kill -KILL "$kos_witness"; wait "$kos_witness"
    if [ $? = 143 ]; then kos_ending=yes; else kill -TERM "$program"; fi
    sleep 2147483647 & kos_witness=$!
}
trap terminate TERM
for signal in HUP INT USR1 USR2; do trap "kill -$signal $program" $signal; done
tell() {
    for kos_step in "${KOS_STEPS:-$KOS_MOUNT/jobs/$KOS_JOB_ID/steps-$KOS_ATTEMPT.${KOS_TASK:-0}}"/running/*; do
        [ ! -e "$kos_step" ] || echo "$kos_steps" >> "$kos_step"
    done
}
[ -z "$kos_steps" ] || trap tell "$kos_steps"
while kill -0 "$program"; do wait "$program"; done
wait "$program"; status=$?
kill -KILL "$kos_witness"; wait "$kos_witness"
if [ $? = 143 ] || [ "$kos_ending" ]; then while kill -0 -- "-$program"; do sleep 0.05; done; fi
for turn in {1..250}; do kill -0 "${kos_copies[@]}" || break; sleep 0.02; done
while [ "$kos_copier" ] && kill -WINCH "${kos_copies[@]}"; do sleep 0.05; done
[ "$status$kos_lost" != 0yes ] || status=74
exit "$status""#;

/// The name reported as both the Slurm cluster and its only partition.
const CLUSTER: &str = "kos";

/// An attempt of a job that was written for Slurm.
pub(super) struct SlurmAttempt<'a> {
    pub(super) options: &'a spec::Slurm,
    pub(super) job: &'a Job,
    pub(super) attempt: Attempt,
    /// The name of the submitting user.
    pub(super) user: &'a str,
    /// The worker that runs the attempt.
    pub(super) worker: &'a AgentInfo,
    /// The attempt's working directory, unless `--chdir` overrides it.
    pub(super) start_dir: &'a Path,
    /// The attempt's start time.
    pub(super) now: Time,
}

impl SlurmAttempt<'_> {
    /// Sets the environment variables that Slurm provides to every batch script.
    pub(super) fn variables(&self, spec: &Spec, mut set: impl FnMut(&str, String)) {
        let Self { options, job, attempt, .. } = self;
        let mut all = |names: &[&str], value: &dyn ToString| {
            names.iter().for_each(|name| set(name, value.to_string()));
        };
        let (ntasks, cpus) = (options.ntasks(), spec.cores().unwrap_or(1));
        all(&["SLURM_JOB_ID", "SLURM_JOBID"], &job.task_job_id(attempt.task).0);
        all(&["SLURM_JOB_NAME"], &String::from_utf8_lossy(&job.name));
        // Lightning starts its own processes only if the number of tasks is not set.
        if options.asks_for_tasks() {
            all(&["SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NTASKS_PER_NODE"], &ntasks);
        }
        all(&["SLURM_TASKS_PER_NODE"], &ntasks);
        all(&["SLURM_CPUS_PER_TASK"], &options.cpus_per_task);
        all(&["SLURM_CPUS_ON_NODE"], &cpus);
        let repeats = if options.nodes() > 1 { format!("(x{})", options.nodes()) } else { String::new() };
        all(&["SLURM_JOB_CPUS_PER_NODE"], &format!("{cpus}{repeats}"));
        all(&["SLURM_NNODES", "SLURM_JOB_NUM_NODES"], &1);
        // Use the host name rather than the worker's name, because MPI looks for its own host in the node
        // list.
        let host = self.worker.labels.get("host").unwrap_or(&self.worker.name);
        all(&["SLURM_NODELIST", "SLURM_JOB_NODELIST", "SLURMD_NODENAME"], host);
        all(&["SLURM_PROCID", "SLURM_LOCALID", "SLURM_NODEID", "SLURM_GTIDS"], &0);
        all(&["SLURM_CLUSTER_NAME"], &CLUSTER);
        all(
            &["SLURM_JOB_PARTITION"],
            &options.partition.as_ref().and_then(|list| list.split(',').next()).unwrap_or(CLUSTER),
        );
        options.account.iter().for_each(|account| all(&["SLURM_JOB_ACCOUNT"], account));
        options.qos.iter().for_each(|qos| all(&["SLURM_JOB_QOS"], qos));
        all(&["SLURM_JOB_USER"], &self.user);
        all(&["SLURM_JOB_UID"], &job.submitter.uid);
        all(&["SLURM_JOB_GID"], &job.submitter.gid);
        all(&["SLURM_JOB_START_TIME"], &self.now.secs);
        if let Some(secs) = spec.time_secs {
            all(&["SLURM_JOB_END_TIME"], &(self.now.secs.saturating_add_unsigned(secs)));
        }
        match (options.mem_per_cpu, options.mem_per_gpu, spec.mem_bytes) {
            (Some(bytes), ..) => all(&["SLURM_MEM_PER_CPU"], &(bytes >> 20)),
            (_, Some(bytes), _) => all(&["SLURM_MEM_PER_GPU"], &(bytes >> 20)),
            (.., Some(bytes)) => all(&["SLURM_MEM_PER_NODE"], &(bytes >> 20)),
            (None, None, None) => {}
        }
        options.variables.iter().for_each(|(name, value)| all(&[name], value));
        if let Some(host) = spec.submission.as_ref().and_then(|submission| submission.host.as_ref()) {
            all(&["SLURM_SUBMIT_HOST"], host);
        }
        if spec.gpus > 0 {
            all(&["SLURM_GPUS_ON_NODE"], &spec.gpus);
        }
        if attempt.number > 1 {
            all(&["SLURM_RESTART_COUNT"], &(attempt.number - 1));
        }
        if options.appends {
            all(&["SLURM_OPEN_MODE"], &"a");
        }
        let cwd = &job.submitter.cwd;
        let from =
            if cwd.is_empty() { self.start_dir.to_string_lossy() } else { String::from_utf8_lossy(cwd) };
        all(&["SLURM_SUBMIT_DIR"], &from);
        if let Some(spec::Element { array_id, array, index }) = element(spec, *attempt) {
            all(&["SLURM_ARRAY_JOB_ID"], &array_id);
            all(&["SLURM_ARRAY_TASK_ID"], &array.number(index));
            all(&["SLURM_ARRAY_TASK_COUNT"], &array.count);
            all(&["SLURM_ARRAY_TASK_MIN"], &array.number(0));
            all(&["SLURM_ARRAY_TASK_MAX"], &array.last(array.batches() - 1));
            all(&["SLURM_ARRAY_TASK_STEP"], &array.step);
        }
        // Define each command as a bash function too, because a login shell resets `PATH`.
        for name in SLURM_COMMANDS {
            let body = format!(r#"() {{ "$KOS_MOUNT"/bin/{name} "$@"; }}"#);
            all(&[&format!("BASH_FUNC_{name}%%")], &body);
        }
    }
}

/// Returns the place of an attempt's task in its array, whether that element is a task or a whole job.
fn element(spec: &Spec, attempt: Attempt) -> Option<spec::Element> {
    let of_task =
        spec.array.clone().map(|array| spec::Element { array_id: attempt.job, array, index: attempt.task });
    of_task.or_else(|| spec.slurm.as_ref()?.element.clone())
}

/// Returns a wrapper command to put in front of the program's command line. The wrapper copies the program's
/// output to the job's output and error files. Relative file paths are resolved in `work/`. The result is
/// empty if no wrapper is needed.
pub(super) fn output_wrapper(
    spec: &Spec,
    attempt: Attempt,
    job: &Job,
    (dir, node, user): (&Path, &str, &str),
) -> Vec<String> {
    let signal = spec.slurm.as_ref().and_then(|slurm| slurm.signal).filter(|signal| !signal.to_script);
    let steps = signal.map(|signal| signal.signal.to_string()).unwrap_or_default();
    let (output, error) = (spec.output.as_deref(), spec.error.as_deref().or(spec.output.as_deref()));
    // A script from `sbatch` also needs the wrapper for its grace period, but an image may have no bash.
    if error.is_none() && steps.is_empty() && (spec.submission.is_none() || spec.image.is_some()) {
        return Vec::new();
    }
    let (output, error) = (output.unwrap_or_default(), error.unwrap_or_default());
    let (element, has_steps) =
        (element(spec, attempt), spec.ranks.as_ref().is_some_and(|ranks| ranks.has_steps));
    let of_rank = (spec.ranks.is_some() && !has_steps || spec.service.is_some()).then_some(attempt.task);
    let of = PatternValues {
        job: element.as_ref().map_or(attempt.job, |element| element.array_id),
        id: job.task_job_id(attempt.task).0,
        task: element.as_ref().map(|element| element.array.number(element.index)).or(of_rank),
        name: &String::from_utf8_lossy(&job.name),
        user,
        node,
    };
    // `fill` cannot fail, because the patterns were validated when the job was submitted.
    let file = |pattern| dir.join("work").join(fill(pattern, &of).unwrap_or_default());
    let files = [output, error].map(|pattern| {
        if pattern.is_empty() { String::new() } else { file(pattern).to_string_lossy().into_owned() }
    });
    // Truncate the output files as Slurm does, unless that could erase the output of an earlier attempt or of
    // another task of this job.
    let is_fresh = attempt.number == 1 && spec.slurm.as_ref().is_some_and(|slurm| !slurm.appends);
    let is_alone = element
        .map_or_else(|| has_steps || spec.tasks().batches() == 1, |element| element.array.batches() == 1);
    // Check whether several tasks would write to the same file. To do so, expand the file name pattern for an
    // imaginary second task, and compare the two names.
    //
    // - Add ten to the task number. `%b` expands to the number's last digit, so tasks that are ten apart
    //   collide.
    // - In an array job, also change the job ID, because each array task has its own ID.
    let (id, task) =
        (of.id + u64::from(job.reserved_ids > 0 || has_steps), of.task.map(|task| task.wrapping_add(10)));
    let other = PatternValues { id, task, ..of };
    let truncates =
        [output, error].map(|pattern| is_fresh && (is_alone || fill(pattern, &of) != fill(pattern, &other)));
    // If the job uses Slurm's default output file, treat the file as optional: the job runs even if the file
    // cannot be created. That can happen when `sbatch` chooses a directory that is not writable in the
    // sandbox.
    //
    // Nothing is lost. The user did not ask for this file, and the job's `stdout` file has the same text.
    let is_optional = output == error
        && ["slurm-%j.out", "slurm-%A_%a.out"].iter().any(|name| Path::new(output).ends_with(name));
    ["/bin/bash", "-pc", OUTPUT_WRAPPER, "printer"]
        .map(str::to_owned)
        .into_iter()
        .chain(files)
        .chain([steps])
        .chain(truncates.into_iter().chain([is_optional]).map(|flag| flag.to_string()))
        .collect()
}
