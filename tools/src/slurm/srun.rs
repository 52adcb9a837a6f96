//! `srun`: executes the mount's `bin/srun` script, which starts job steps.

use super::SlurmResult;
use crate::cli::{Exit, Failure};
use crate::jobs::tree::JobsDir;
use std::os::unix::process::CommandExt;
use std::process::Command;

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult<Exit> {
    let program = tree.dir.join("../bin/srun");
    let error = Command::new(&program).args(words).exec();
    Err(Failure::io("start", &program, &error).into())
}
