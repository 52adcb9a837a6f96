//! Turns a job's specification into the task that a worker runs: its command line, environment, paths and
//! resource limits.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kos_core::job::Variables;
use kos_core::job::isolation::Isolation;
use kos_core::job::spec::{self, Spec, expand};
use kos_kernels::{Attempt, FETCHER, FETCHER_TARGET, Image, KERNEL, ServiceEndpoint, SignedCode, Task};
use kos_rpc::limits::MESSAGE_BYTES_MAX;
use kos_types::{Error, Job, Kind, Result, Sandbox, Time};

use super::ranks::Ranks;
use super::slurm::{SlurmAttempt, output_wrapper};
use super::task_context;
use super::user::JobUser;
use crate::jobs::agent_protocol::AgentInfo;

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The bash wrapper that starts an actor, a long-running job that answers messages. The wrapper runs in
/// `work/`, locks the actor's state file, and feeds the program the unanswered messages from `inbox`.
///
/// The program prints one line for each message. After a restart, the number of output lines therefore tells
/// the wrapper how many messages to skip.
const ACTOR_WRAPPER: &str = r#"exec 9>>"$KOS_STATE" || exit 1
flock -w 60 9 || { echo "actor: another process holds $KOS_STATE" >&2; exit 75; }
exec "$@" < <(exec tail -s 0.05 -f -n "+$(($(wc -l < ../stdout) + 1))" ../inbox 9>&-)"#;
/// The wrapper of an actor with `replace`. It delivers a message only when the previous one has been answered.
/// The program ignores SIGTERM. After that signal, the wrapper awaits the pending reply and closes the input.
const REPLACEABLE_ACTOR_WRAPPER: &str = r#"exec 9>>"$KOS_STATE" || exit 1
flock -w 60 9 || { echo "actor: another process holds $KOS_STATE" >&2; exit 75; }
exec 7< <(exec tail -s 0.05 -f -n "+$(($(wc -l < ../stdout) + 1))" ../inbox 9>&-)
KOS_TAIL=$!
coproc { trap '' TERM; read -r; "$@" 7<&-; status=$?; kill "$KOS_TAIL" 2>/dev/null; exit "$status"; }
program=$! stop= LC_ALL=C
exec 5<&"${COPROC[0]}"- 6>&"${COPROC[1]}"-
trap 'stop=143' TERM
trap '' PIPE
echo >&6 # Start the program, now that its exit can no longer unset COPROC.
while IFS= read -r -u7 line && [ -z "$stop" ] && printf '%s\n' "$line" >&6 && IFS= read -r -u5 line; do
    printf '%s\n' "$line" || exit 1
done
trap '' TERM
exec 6>&-
cat <&5
wait "$program"
exit "${stop:-$?}""#;
/// The default limit on a task's processes and threads is the sum of these amounts for each rank, core and GPU. It is
/// enough for libraries that start a thread for each core of a large machine, and stops a fork bomb in a small job.
const PIDS_PER_RANK: u32 = 8192;
const PIDS_PER_CORE: u32 = 1024;
const PIDS_PER_GPU: u32 = 4096;
/// The largest encoded task. It leaves room for the other fields of its message.
const TASK_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 4096;

/// Builds the task for one attempt on `worker`. `submitter_env` holds the variables inherited from the submitter,
/// and `ranks` describes the other ranks of a distributed job. Fails if the task is too large.
pub(super) fn build_task(
    job: &Job,
    attempt: Attempt,
    mut spec: Spec,
    (worker, isolation, now): (&AgentInfo, &Isolation, Time),
    (user, submitter_env): (JobUser, Variables),
    ranks: Option<&Ranks>,
) -> Result<Task> {
    if spec.slurm.as_ref().is_some_and(|slurm| slurm.is_exclusive) {
        spec.cpus = spec.cpus.max(u32::try_from(worker.machine.cores.len()).ok());
    }
    let mount = &worker.mount;
    let dir = mount.join("jobs").join(job.id.0.to_string());
    let (is_restricted, work, sandbox) =
        (spec.is_restricted(), dir.join("work"), isolation.sandbox_of(&spec)?);
    let site = task_context::site((job, attempt.task), &spec, &user, isolation, mount);
    let (user_home, is_made) = home(&user, &spec, mount).unwrap_or_else(|| (work.clone(), false));
    let start_dir = task_context::start_dir(job, &spec, mount, &work);
    let slurm = spec.slurm.as_ref();
    let slurm =
        slurm.map(|options| SlurmAttempt { options, job, attempt, user: &user.name, worker, start_dir, now });
    let mut submitter_env = with_home(submitter_env, &user, &user_home);
    submitter_env.extend([("KOS_SRUN".to_owned(), "native".to_owned())]);
    submitter_env.extend(site.hostname.clone().map(|name| ("HOSTNAME".to_owned(), name)));
    let hosts = ranks.map(|ranks| ranks.hosts(job, &spec)).unwrap_or_default();
    submitter_env.extend(spec.kubernetes.iter().flat_map(|_| pod_variables(job, attempt, worker, &hosts)));
    let system = system_variables(&spec, (job, attempt, slurm), (&dir, mount), &submitter_env, ranks);
    let mut env = environment(&mut spec, submitter_env, system)?;
    let local_ranks = ranks.map(|ranks| local_ranks(&spec, ranks, attempt.task)).unwrap_or_default();
    let wrapper = output_wrapper(&spec, attempt, job, (&dir, &worker.name, &user.name));
    let cwd = start_dir.join(task_context::requested_dir(&spec));
    let empty_dirs = spec.kubernetes.iter().flat_map(|options| &options.empty_dirs);
    let is_program = spec.kernel.is_none() && !spec.is_wasm;
    let image = image(&spec, user.home(mount).0, wrapper.len());
    let begins_steps = attempt.task > 0 && spec.ranks.as_ref().is_some_and(|ranks| ranks.has_steps);
    let pids = spec.pids.unwrap_or_else(|| default_pids(&spec));
    let feeder = if spec.is_replaceable() { REPLACEABLE_ACTOR_WRAPPER } else { ACTOR_WRAPPER };
    let argv = spec::kernel_argv(KERNEL, &spec).unwrap_or_else(|| {
        if let Some(path) = &spec.upstream {
            // The directory goes into the environment, because every user can read the command line.
            env.push((FETCHER_TARGET.to_owned(), text(mount) + path));
            return [FETCHER, "serve", "-"].map(str::to_owned).into();
        }
        if begins_steps {
            return vec![text(&mount.join("bin/srun")), "--serve".to_owned()];
        }
        let mut program = spec.command.unwrap_or_else(|| vec![text(&dir.join("spec"))]);
        if spec.checkpoint.is_some() {
            replace_shell(&mut program);
        }
        let actor = ["/bin/bash", "-c", feeder, "actor"].into_iter().filter(|_| spec.actor.is_some());
        let runtime = if spec.is_wasm { wasm(&spec.reads, &spec.writes) } else { Vec::new() };
        let own = program.into_iter().chain(spec.args);
        wrapper.into_iter().chain(actor.map(str::to_owned)).chain(runtime).chain(own).collect()
    });
    let kernels = spec.kernel.iter().filter(|_| is_restricted).map(|_| mount.join("kernels"));
    let programs = spec.slurm.iter().filter(|_| is_restricted).map(|_| mount.join("bin"));
    let writes =
        spec.writes.into_iter().chain(spec.actor.filter(|_| is_restricted)).map(PathBuf::from).collect();
    check_size(Task {
        attempt,
        argv,
        env,
        uid: job.submitter.uid,
        gid: job.submitter.gid,
        groups: job.submitter.groups.clone(),
        cwd,
        stdout: dir.join("stdout"),
        stderr: dir.join("stderr"),
        home: dir,
        user_home: (is_made && is_program).then_some(user_home),
        umask: spec.umask,
        sandbox,
        site,
        cpu_milli: spec.cpus.map(|cpus| cpus.saturating_mul(1000)),
        cores: Vec::new(),
        mem_bytes: spec.mem_bytes,
        pids: Some(pids),
        reads: spec.reads.into_iter().map(PathBuf::from).chain(kernels).chain(programs).collect(),
        writes,
        network: spec.network || sandbox == Sandbox::Host,
        gpu_count: spec.gpus,
        gpu_share: None,
        devices: Vec::new(),
        local_ranks,
        signed: None,
        gpus: worker.machine.gpus.clone(),
        image,
        hosts,
        empty_dirs: empty_dirs.map(|(dir, size)| (dir.into(), *size)).collect(),
        service: spec.service.map(|options| ServiceEndpoint {
            port: options.port,
            health: options.health,
            health_timeout_secs: Some(options.health_timeout_secs),
            door: String::new(),
        }),
    })
}

/// Makes a shell that runs a single command replace itself with that command, which then receives the job's signals.
fn replace_shell(program: &mut [String]) {
    // The words that a POSIX shell or bash interprets itself, and that `exec` would not find as programs.
    const SHELL_WORDS: &str = "! . : alias bg break cd command continue eval exec exit export fg getopts hash jobs read \
                               readonly return set shift source time times trap type ulimit umask unalias unset wait";
    if let [shell, option, line] = program
        && (&**shell, &**option) == ("/bin/sh", "-c")
        && !line.trim().contains([';', '&', '|', '(', '\n'])
        && line
            .split_whitespace()
            .next()
            .is_some_and(|first| !SHELL_WORDS.split(' ').any(|word| word == first) && !first.contains('='))
    {
        *line = format!("exec {}", line.trim());
    }
}

fn default_pids(spec: &Spec) -> u32 {
    PIDS_PER_RANK * spec.per_node.unwrap_or(1)
        + PIDS_PER_CORE * spec.cpus.unwrap_or(0)
        + PIDS_PER_GPU * spec.gpus
}

/// Describes a job's container image. `wrapper_len` is the number of words before the job's own command line.
fn image(spec: &Spec, home: PathBuf, wrapper_len: usize) -> Option<Image> {
    let pyxis = spec.slurm.as_ref().map(|slurm| &slurm.container).filter(|pyxis| pyxis.is_used);
    let mounts = pyxis.iter().flat_map(|pyxis| &pyxis.mounts);
    Some(Image {
        path: spec.image.as_ref()?.into(),
        mounts: mounts
            .map(|(source, target, is_writable)| (source.into(), target.into(), *is_writable))
            .collect(),
        home,
        program_at: spec.command.as_ref().is_some_and(Vec::is_empty).then_some(wrapper_len),
        // A job with a `command` starts in the image's working directory, and a script where it would without an image.
        begins_there: spec.command.is_some()
            && spec.kubernetes.as_ref().is_none_or(|pod| pod.working_dir.is_none()),
        overrides_except: pyxis.map(|pyxis| {
            spec.env.iter().map(|(name, _)| name).chain(&pyxis.kept_variables).cloned().collect()
        }),
    })
}

/// Makes the worker verify the task's image or, if it has none, its program.
pub(super) fn require_signature(mut task: Task, spec: &Spec, worker: &AgentInfo) -> Result<Task> {
    let registry = worker.mount.join("kernels");
    // The job's own command line follows any wrappers.
    let own_len = spec.command.as_ref().map_or(0, Vec::len) + spec.args.len();
    let program_at = spec.image.is_none().then(|| task.argv.len().saturating_sub(own_len));
    if !(task.reads.is_empty() && task.writes.is_empty()) {
        task.reads.push(registry.clone());
    }
    task.signed = Some(SignedCode { registry, program_at });
    check_size(task)
}

/// Returns a job's home directory, and whether the launcher must create it. Returns `None` if the job cannot or should
/// not use its user's home.
fn home(user: &JobUser, spec: &Spec, mount: &Path) -> Option<(PathBuf, bool)> {
    if spec.is_restricted() || spec.slurm.as_ref().is_some_and(|slurm| slurm.container.hides_home) {
        return None;
    }
    // A job that copies files from or to external storage always looks for its credentials in `home/UID`. The
    // launcher must create that directory, because the user has no permission to.
    Some(if spec.upstream.is_some() { (user.default_home(mount), true) } else { user.home(mount) })
}

/// Returns the additional environment variables for each rank (process) that one task of a distributed job
/// runs. The result is empty unless the job sets `per_node`, the number of ranks per task.
fn local_ranks(spec: &Spec, ranks: &Ranks, task: u32) -> Vec<Variables> {
    let variables = |local| {
        let unset = ranks
            .rank_variables(task, local)
            .into_iter()
            .filter(|(name, _)| value(&spec.env, name).is_none());
        unset.map(|(name, number)| (name.to_owned(), number.to_string())).collect()
    };
    (0..spec.per_node.unwrap_or(0)).map(variables).collect()
}

/// Returns the variables from which the `fieldRef` entries of a Kubernetes Job take their values.
fn pod_variables(job: &Job, attempt: Attempt, worker: &AgentInfo, hosts: &[String]) -> [(String, String); 3] {
    let address = hosts.get(attempt.task as usize).and_then(|line| line.split(' ').next());
    [
        ("KOS_JOB_NAME", &*String::from_utf8_lossy(&job.name)),
        ("KOS_HOST", worker.labels.get("host").unwrap_or(&worker.name)),
        ("KOS_ADDRESS", address.unwrap_or("127.0.0.1")),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
}

/// Returns the command prefix that runs a WebAssembly module with access to the given directories.
fn wasm(reads: &[String], writes: &[String]) -> Vec<String> {
    let reads = reads.iter().map(|path| format!("--reads={path}"));
    let writes = writes.iter().map(|path| format!("--writes={path}"));
    [KERNEL, "--wasi"].map(str::to_owned).into_iter().chain(reads).chain(writes).collect()
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Looks up a variable in `env`. If it occurs several times, the last value wins.
fn value<'a>(env: &'a [(String, String)], name: &str) -> Option<&'a str> {
    env.iter().rev().find(|(own, _)| own == name).map(|(_, value)| &**value)
}

/// Builds `PATH`, in this order:
///
/// - for a Slurm job, the mount's `bin/`, so that kosfs's commands override any installed Slurm;
/// - the submitter's `PATH`, if the job inherits it;
/// - the system directories.
///
/// A job that another job submits already has these parts, so they are not repeated.
fn path(submitter_env: &[(String, String)], slurm_bin: Option<PathBuf>) -> String {
    let inherited = value(submitter_env, "PATH").unwrap_or_default();
    let first = slurm_bin.map(|dir| text(&dir)).filter(|dir| inherited.split(':').next() != Some(dir));
    let last = if inherited.ends_with(PATH) { "" } else { PATH };
    let parts = [first.as_deref().unwrap_or_default(), inherited, last];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(":")
}

/// Adds `HOME` and `USER` to the submitter's variables. The job's specification can still override them.
fn with_home(submitter_env: Variables, user: &JobUser, home: &Path) -> Variables {
    let own =
        [("HOME", text(home)), ("USER", user.name.clone())].map(|(name, value)| (name.to_owned(), value));
    submitter_env.into_iter().chain(own).collect()
}

/// Returns a task's environment. For a Kubernetes Job, it first expands the references in `spec`.
fn environment(spec: &mut Spec, inherited: Variables, system: Variables) -> Result<Variables> {
    if spec.kubernetes.is_some() {
        expand_references(spec, &inherited, &system)?;
    }
    // The variables that kosfs sets come last, so that they override the job's own.
    Ok(inherited.into_iter().chain(spec.env.iter().cloned()).chain(system).collect())
}

/// Returns the variables that kosfs sets for a task.
fn system_variables(
    spec: &Spec,
    (job, attempt, slurm): (&Job, Attempt, Option<SlurmAttempt<'_>>),
    (dir, mount): (&Path, &Path),
    submitter_env: &Variables,
    ranks: Option<&Ranks>,
) -> Variables {
    let mut env = Vec::new();
    let mut set = |name: &str, value: String| env.push((name.to_owned(), value));
    set("PATH", path(submitter_env, slurm.as_ref().map(|_| mount.join("bin"))));
    set("KOS_MOUNT", text(mount));
    set("KOS_JOB_ID", attempt.job.to_string());
    set("KOS_ATTEMPT", attempt.number.to_string());
    set("KOS_RESULT", text(&dir.join("result")));
    if let Some(state) = &spec.actor {
        set("KOS_STATE", state.clone());
    }
    if let Some(service) = spec.service.as_ref().filter(|_| value(&spec.env, "PORT").is_none()) {
        set("PORT", service.port.to_string());
    }
    let per_node = spec.per_node.unwrap_or(1);
    set("KOS_CPUS", (spec.cores().unwrap_or(1) / per_node).to_string());
    if let Some(kernel) = &spec.kernel {
        set("KOS_DEVICE", kernel.device.name().to_owned());
    }
    if let Some(bytes) = spec.mem_bytes {
        set("KOS_MEM", (bytes / u64::from(per_node)).to_string());
    }
    if let Some(fuel) = spec.fuel {
        set("KOS_FUEL", fuel.to_string());
    }
    if spec.array.is_some() || spec.ranks.is_some() || spec.kubernetes.is_some() || spec.service.is_some() {
        let tasks = spec.tasks();
        let number = tasks.number(attempt.task).to_string();
        if tasks.batch == 1 {
            set("KOS_TASKS", job.tasks.total.to_string());
        } else {
            set("KOS_TASKS", tasks.count.to_string());
            set("KOS_TASK_LAST", tasks.last(attempt.task).to_string());
            set("KOS_TASK_STEP", tasks.step.to_string());
        }
        // Set the task's number under kosfs's own variable name, and under the names that Kubernetes and
        // Slurm use. Scripts and images written for those systems expect them.
        for name in ["KOS_TASK", "JOB_COMPLETION_INDEX", "SLURM_ARRAY_TASK_ID"] {
            if ranks.is_none() || name != "SLURM_ARRAY_TASK_ID" {
                set(name, number.clone());
            }
        }
    }
    if let Some(slurm) = slurm {
        // Scripts rely on this, as in `cd $TMPDIR` and `rm -r $TMPDIR/*`.
        if value(&spec.env, "TMPDIR").is_none() {
            set("TMPDIR", "/tmp".to_owned());
        }
        slurm.variables(spec, &mut set);
    }
    if let Some(ranks) = ranks {
        // A distributed job gets additional environment variables. This closure sets one of them, unless the
        // user has defined it.
        let set = |name: &str, text| {
            let is_inherited = name.starts_with("MASTER_") && value(submitter_env, name).is_some();
            if value(&spec.env, name).is_none() && !is_inherited {
                set(name, text);
            }
        };
        let has_steps = spec.ranks.as_ref().is_some_and(|ranks| ranks.has_steps);
        match spec.slurm.as_ref().filter(|_| has_steps) {
            Some(slurm) => ranks.script_variables(slurm, dir, set),
            None => ranks.variables(job, attempt.task, set),
        }
    }
    env
}

/// Expands the `$(NAME)` references of a Kubernetes Job. A variable can refer to those before it, and the command
/// line to all variables.
fn expand_references(spec: &mut Spec, inherited: &Variables, system: &Variables) -> Result<()> {
    let mut bytes_left = TASK_BYTES_MAX;
    let mut known: BTreeMap<&str, &str> = inherited.iter().map(|(name, text)| (&**name, &**text)).collect();
    let mut expanded = |text: &str, known: &BTreeMap<&str, &str>| {
        let lookup = |name: &str| value(system, name).or_else(|| known.get(name).copied());
        expand(text, &mut bytes_left, lookup).ok_or_else(too_large)
    };
    for (name, text) in &mut spec.env {
        *text = expanded(text, &known)?;
        known.insert(name, text);
    }
    for word in spec.command.iter_mut().flatten().chain(&mut spec.args) {
        *word = expanded(word, &known)?;
    }
    Ok(())
}

/// Fails if the task does not fit in a message. Sending it would break the agent's connection.
fn check_size(task: Task) -> Result<Task> {
    let encoded = serde_json::to_vec(&task)
        .map_err(|e| Error::new(Kind::Invalid, format!("cannot encode the task: {e}")))?;
    if encoded.len() > TASK_BYTES_MAX { Err(too_large()) } else { Ok(task) }
}

fn too_large() -> Error {
    let mib = MESSAGE_BYTES_MAX >> 20;
    Error::new(Kind::Invalid, format!("the task's arguments and environment exceed the limit of {mib} MiB"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_is_replaced_only_by_a_single_program() {
        let replaced = |line: &str| {
            let mut program = ["/bin/sh", "-c", line].map(str::to_owned);
            replace_shell(&mut program);
            program[2].clone()
        };
        assert_eq!(replaced("python train.py >log"), "exec python train.py >log");
        for line in ["exit 3", "cd data", ". ./run", "exec train", "A=1 train", "prepare && train"] {
            assert_eq!(replaced(line), line);
        }
    }
}
