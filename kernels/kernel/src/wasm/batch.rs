//! Runs a batch of an array job's tasks sequentially in one process. Each task sees the same environment as
//! if it ran alone.

use std::env;

use super::env_number;
use crate::KernelError;

/// The environment variables that hold a task's index.
const INDEX_VARIABLES: [&str; 3] = ["KOS_TASK", "SLURM_ARRAY_TASK_ID", "JOB_COMPLETION_INDEX"];
/// The name of the environment variable that holds the index of the batch's last task. The constant `STEP`
/// names a second variable, which holds the difference between consecutive task indices.
const LAST: &str = "KOS_TASK_LAST";
const STEP: &str = "KOS_TASK_STEP";
/// The number of failed tasks whose errors are printed. Further failures are only counted.
const REPORTED_MAX: usize = 10;

/// A program's environment variables.
pub(super) type Environment = Vec<(String, String)>;

/// Calls `run` with the environment of each task in the batch, and returns the highest exit status. Without a
/// batch, `run` is called once.
pub(super) fn run(mut run: impl FnMut(&Environment) -> Result<u8, KernelError>) -> Result<u8, KernelError> {
    let Some(last) = env_number(LAST)? else { return run(&env::vars().collect()) };
    let first = env_number(INDEX_VARIABLES[0])?.unwrap_or(0);
    let step = env_number(STEP)?.map_or(1, |step| step.max(1) as usize);
    let is_common =
        |(name, _): &(String, String)| !INDEX_VARIABLES.contains(&&**name) && name != LAST && name != STEP;
    let mut environment: Environment = env::vars().filter(is_common).collect();
    let common = environment.len();
    let (mut highest, mut failed) = (0, 0);
    for number in (first..=last).step_by(step) {
        environment.truncate(common);
        environment.extend(INDEX_VARIABLES.map(|name| (name.to_owned(), number.to_string())));
        let (status, why) = match run(&environment) {
            Ok(0) => continue,
            Ok(status) => (status, format!("exit status {status}")),
            Err(KernelError(why)) => (1, why),
        };
        highest = status.max(highest);
        failed += 1;
        if failed <= REPORTED_MAX {
            eprintln!("kernel: task {number}: {why}");
        }
    }
    if failed > 0 {
        let all = (first..=last).step_by(step).count();
        eprintln!("kernel: {failed} of {all} tasks failed");
    }
    Ok(highest)
}
