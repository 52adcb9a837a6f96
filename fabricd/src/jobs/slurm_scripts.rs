//! The scripts behind the Slurm commands in the mount's `bin` directory.
//!
//! They normally run `kos`. In release 0.1.0, however, `srun` was a shell script with a different protocol
//! between machines. An attempt must use one `srun` from start to end and on all machines, so attempts that
//! start before an upgrade is complete keep using that script.

/// The commands in the mount's `bin` directory.
pub const SLURM_COMMANDS: [&str; 8] =
    ["srun", "salloc", "sbatch", "squeue", "sacct", "scancel", "sinfo", "scontrol"];

/// The start of every script. It passes the command to `kos`, unless the calling job uses the `srun` of
/// release 0.1.0 and therefore lacks `KOS_SRUN`. In a container image, `KOS_LOADER` is the path of the host's
/// dynamic loader, and the host's libraries are in the same directory.
const RUN_KOS: &str = r#"#!/bin/bash -p
kos_run() {
    set -- "${KOS_PROGRAM:-kos}" slurm-command --mount "${KOS_MOUNT:-${0%/*}/..}" "${0##*/}" -- "$@"
    [ -z "$KOS_LOADER" ] || set -- "$KOS_LOADER" --library-path "${KOS_LOADER%/*}" "$@"
    exec "$@"
}
[ "$KOS_JOB_ID" ] || kos_run "$@"
[ "$KOS_SRUN" ] && type -P "${KOS_PROGRAM:-kos}" >/dev/null && kos_run "$@"
"#;

/// The fallback for commands other than `srun`: it runs another command of the same name from `PATH`. This
/// preserves the behaviour of release 0.1.0, whose mount provided only `srun`.
const RUN_INSTALLED: &str = r#"mapfile -t kos_found < <(type -aP "${0##*/}")
for kos_command in "${kos_found[@]}"; do [ "$kos_command" -ef "$0" ] || exec "$kos_command" "$@"; done
kos_run "$@"
"#;

/// The `srun` of release 0.1.0. Never edit it: bash reads a script while running it, so a step that runs
/// during an upgrade continues in the new text at its old byte offset.
const LEGACY_SRUN: &str = include_str!("srun-0.1.0.sh");

/// Returns the contents of `bin/COMMAND`.
#[must_use]
pub fn slurm_script(command: &str) -> String {
    match LEGACY_SRUN.find("\nset -u\n").filter(|_| command == "srun") {
        // Replace only the old script's opening comment, and pad the replacement to the same length. The
        // remaining code thus keeps its byte offsets, on which a running bash relies.
        Some(width) => format!("{RUN_KOS:#<width$}{}", &LEGACY_SRUN[width..]),
        None => [RUN_KOS, RUN_INSTALLED].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn srun_keeps_the_byte_offsets_of_release_0_1_0() {
        assert_eq!(slurm_script("srun").len(), 14_908);
    }
}
