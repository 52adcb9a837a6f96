//! `srun`: executes the mount's `bin/srun` script, which starts job steps.

use super::Said;
use crate::cli::{Exit, Failure};
use crate::jobs::tree::Tree;
use std::os::unix::process::CommandExt;
use std::process::Command;

pub(super) fn run(tree: &Tree, words: &[String]) -> Said<Exit> {
    let program = tree.dir.join("../bin/srun");
    let error = Command::new(&program).args(words).exec();
    Err(Failure::at("start", &program, &error).into())
}
