//! The script behind the Slurm commands in the mount's `bin` directory.

/// The commands in the mount's `bin` directory.
pub const SLURM_COMMANDS: [&str; 10] =
    ["srun", "salloc", "sbatch", "squeue", "sacct", "scancel", "sinfo", "scontrol", "sstat", "seff"];

/// Passes a command to `kos`. In a container image, `KOS_LOADER` is the path of the host's dynamic loader, and the
/// host's libraries are in the same directory. Without `KOS_SRUN`, a `kos` of release 0.2.0 would run this script again.
pub const SLURM_SCRIPT: &str = r#"#!/bin/bash -p
set -- "${KOS_PROGRAM:-kos}" slurm-command --mount "${KOS_MOUNT:-${0%/*}/..}" "${0##*/}" -- "$@"
[ -z "$KOS_LOADER" ] || set -- "$KOS_LOADER" --library-path "${KOS_LOADER%/*}" "$@"
KOS_SRUN=native exec "$@"
"#;
