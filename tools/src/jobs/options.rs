//! The options of `kos submit` that configure a job, with their help texts. Each option sets one key of the
//! job specification. The daemon validates the values.

/// A command-line option that sets one key of the job specification.
#[derive(Debug)]
pub(super) struct JobOption {
    pub(super) key: &'static str,
    /// The placeholder for the value in the help.
    pub(super) value: &'static str,
    pub(super) help: &'static str,
}

/// Returns every option with the heading under which the help lists it.
pub(super) fn job_options() -> impl Iterator<Item = (&'static str, &'static JobOption)> {
    SECTIONS.iter().flat_map(|&(heading, options)| options.iter().map(move |option| (heading, option)))
}

const SECTIONS: &[(&str, &[JobOption])] = &[
    (
        "Job program",
        &[
            JobOption {
                key: "name",
                value: "NAME",
                help: "Name of the job [default: the name of the program]",
            },
            JobOption {
                key: "image",
                value: "PATH",
                help: "Container image to run in: docker://REGISTRY/NAME:TAG, or a directory, a Docker or OCI archive, or an Apptainer \
                       .sif file on kosfs",
            },
            JobOption {
                key: "env",
                value: "NAME[=VALUE]",
                help: "Set an environment variable. Without a value, pass your own, which keeps a secret off the \
                       command line. Repeat the option for several variables",
            },
            JobOption {
                key: "grace",
                value: "TIME",
                help: "Time between SIGTERM and SIGKILL when a task is stopped [default: 30s]",
            },
            JobOption {
                key: "idle",
                value: "TIME",
                help: "End the job when its GPUs have been unused for this long",
            },
            JobOption {
                key: "stall",
                value: "TIME",
                help: "Restart the job when it has written no output for this long",
            },
            JobOption {
                key: "umask",
                value: "MASK",
                help: "File mode creation mask, such as 002 [default: your umask]",
            },
            JobOption {
                key: "readers",
                value: "WHO",
                help: "Who may read the job's specification, output and directories: owner, group or all \
                       [default: owner]",
            },
            JobOption {
                key: "output",
                value: "FILE",
                help: "Also write stdout to this file. The file also receives stderr unless you set \
                       `--error`. The name can contain Slurm patterns, such as %a for the task index. A \
                       relative path starts at the job's working directory",
            },
            JobOption {
                key: "error",
                value: "FILE",
                help: "Also write stderr to this file. Accepts the same patterns as `--output`",
            },
            JobOption {
                key: "callback",
                value: "URL",
                help: "HTTP or HTTPS URL that receives a JSON POST request when the job finishes",
            },
        ],
    ),
    (
        "Job resources",
        &[
            JobOption {
                key: "time",
                value: "DURATION",
                help: "Time limit per task: seconds, 10m, 2h, 1d or HH:MM:SS [default: no limit]",
            },
            JobOption {
                key: "cpus",
                value: "N",
                help: "Cores per task. Without this option, a task reserves one core and can also use idle \
                       cores",
            },
            JobOption {
                key: "mem",
                value: "SIZE",
                help: "Memory limit per task, including its /tmp, such as 512M or 2G",
            },
            JobOption {
                key: "gpus",
                value: "N",
                help: "GPUs per task, for its exclusive use, or a fraction of a shared GPU, such as 0.25 [default: 0]",
            },
            JobOption {
                key: "bandwidth",
                value: "RATE",
                help: "Network bandwidth to reserve for each task, such as 10Gbit; it is not enforced",
            },
            JobOption {
                key: "pids",
                value: "N",
                help: "Maximum number of processes and threads per task [default: 8192, plus 1024 for each \
                       core and 4096 for each GPU]",
            },
            JobOption {
                key: "fuel",
                value: "N",
                help: "For a WebAssembly program, the maximum number of instructions that each task may \
                       execute",
            },
        ],
    ),
    (
        "Parallel jobs",
        &[
            JobOption {
                key: "array",
                value: "RANGE",
                help: "Run the program as an array of tasks. RANGE is a count, a list such as 3,17,42, or \
                       FIRST-LAST[:STEP][%MAX_RUNNING] such as 1-100:10%4. Each task finds its index in \
                       $KOS_TASK",
            },
            JobOption {
                key: "batch",
                value: "N",
                help: "Number of array indexes that one process handles. The program must loop from \
                       $KOS_TASK to $KOS_TASK_LAST in steps of $KOS_TASK_STEP [default: 1]",
            },
            JobOption {
                key: "gang",
                value: "yes|no",
                help: "Wait until all tasks can start, and start them together [default: no]",
            },
            JobOption {
                key: "ranks",
                value: "N",
                help: "Run N ranks of a distributed program, with $RANK, $WORLD_SIZE and $MASTER_ADDR set \
                       as PyTorch expects. If one rank fails, all ranks stop",
            },
            JobOption {
                key: "per-node",
                value: "N",
                help: "Run the ranks in groups of N that share a machine, a sandbox and their GPUs [default: 1]",
            },
        ],
    ),
    (
        "Job scheduling",
        &[
            JobOption {
                key: "priority",
                value: "1-10",
                help: "Priority of the job. When the scheduler uses its `priority` policy, higher numbers \
                       run first",
            },
            JobOption {
                key: "type",
                value: "TYPE",
                help: "Job type, which selects a quota and a default priority. Job types are defined in \
                       /kos/sched/quotas and are separate from the memory types of `kos set` [default: \
                       USER]",
            },
            JobOption {
                key: "after",
                value: "JOB,…",
                help: "Start after these jobs (IDs or names) have finished, successfully or not",
            },
            JobOption { key: "afterok", value: "JOB,…", help: "Start after these jobs have succeeded" },
            JobOption { key: "afternotok", value: "JOB,…", help: "Start after these jobs have failed" },
            JobOption {
                key: "preempt",
                value: "MODE",
                help: "How the scheduler may preempt a task. `freeze` pauses the task, `requeue` stops it \
                       and queues it again, and `never` forbids preemption [default: freeze]",
            },
            JobOption {
                key: "on",
                value: "LABEL,…",
                help: "Run only on workers with these labels, such as node=node-2, host=NAME or \
                       arch=x86_64. A leading ! excludes a label",
            },
            JobOption {
                key: "with",
                value: "NAME,…",
                help: "Prefer a node that runs the jobs with these names. If no such node has room, the job \
                       runs on another node",
            },
            JobOption {
                key: "apart",
                value: "NAME,…",
                help: "Do not run on the same node as the jobs with these names",
            },
        ],
    ),
    (
        "Job failure handling",
        &[
            JobOption {
                key: "retries",
                value: "N",
                help: "Number of times to retry a failed task, up to 100 [default: 0]",
            },
            JobOption {
                key: "backoff",
                value: "DURATION",
                help: "Delay before the first retry. It doubles with each retry, up to one hour [default: \
                       1s]",
            },
            JobOption {
                key: "restart",
                value: "yes|no",
                help: "Restart a task when its worker is lost. Use `no` for a job that must not run twice \
                       [default: yes]",
            },
            JobOption {
                key: "checkpoint",
                value: "SIGNAL:DURATION",
                help: "Send SIGNAL to the program every DURATION, such as USR1:10m, so that the program can \
                       save a checkpoint to resume from if it is restarted",
            },
        ],
    ),
    (
        "Job sandbox",
        &[
            JobOption {
                key: "reads",
                value: "PATH",
                help: "File or directory on kosfs that the job reads; repeatable. If you set `--reads` or \
                       `--writes`, the job can open only the named paths and its own directories on kosfs. \
                       The scheduler also prefers nodes that cache the named files",
            },
            JobOption {
                key: "writes",
                value: "PATH",
                help: "File or directory on kosfs that the job writes; repeatable. See `--reads`",
            },
            JobOption {
                key: "network",
                value: "yes|no",
                help: "Give the job access to the machine's network [default: no]",
            },
            JobOption {
                key: "sandbox",
                value: "full|light|host",
                help: "Isolation level. The light sandbox starts faster, but shares the machine's processes \
                       and /tmp and does not enforce `--cpus` or `--pids`. The host sandbox behaves like a login, \
                       if the administrator allows it [default: full, unless sched/policy chooses host]",
            },
        ],
    ),
    (
        "Services and actors",
        &[
            JobOption {
                key: "port",
                value: "PORT",
                help: "Run the job as a service whose program listens on this port. Clients connect to the \
                       address in the file /kos/jobs/ID/address, which balances connections across the \
                       service's replicas",
            },
            JobOption {
                key: "health",
                value: "PATH",
                help: "URL path for the service's HTTP health check, such as /ready [default: check that \
                       the port accepts connections]",
            },
            JobOption {
                key: "copies",
                value: "N",
                help: "Number of service replicas, up to 64 [default: 1]",
            },
            JobOption {
                key: "listen",
                value: "ADDRESS",
                help: "Public address of the service, such as 0.0.0.0:8000. Root must first allow the port \
                       in /kos/sched/policy",
            },
            JobOption {
                key: "drain",
                value: "TIME",
                help: "How long an old replica may keep its open connections during an update of the \
                       service [default: 5m]",
            },
            JobOption {
                key: "health_timeout",
                value: "TIME",
                help: "How long a replica may take to answer a health check [default: 5m]",
            },
            JobOption {
                key: "startup",
                value: "TIME",
                help: "How long a new replica has to pass its first health check [default: 30m]",
            },
            JobOption {
                key: "actor",
                value: "PATH",
                help: "Run the job as an actor, a program that handles messages and keeps its state in this \
                       file. Each line that you append to /kos/jobs/ID/inbox is a message, which the actor \
                       reads from stdin",
            },
            JobOption {
                key: "replace",
                value: "yes|no",
                help: "Replace your actor of the same name. That actor must also have been submitted with \
                       `--replace=yes` [default: no]",
            },
        ],
    ),
];

#[cfg(test)]
mod tests {
    use super::*;
    use kos_core::job::spec::{KERNEL_KEYS, KEYS};

    #[test]
    fn every_job_key_of_a_program_is_an_option() {
        // Some keys have no option. `command` and `args` are given after `--`, and the keys for compute
        // kernels apply only to jobs without a command.
        let is_option = |key: &&str| !["command", "args"].contains(key) && !KERNEL_KEYS.contains(key);
        let mut keys: Vec<&str> = KEYS.split(", ").filter(is_option).collect();
        let mut options: Vec<String> =
            job_options().map(|(_, option)| option.key.replace('-', "_")).collect();
        keys.sort_unstable();
        options.sort_unstable();
        assert_eq!(options, keys);
    }
}
