//! `kos usage`: prints the resources used by finished tasks, by month, user and group. The leader maintains
//! the totals, which include removed jobs.

use super::args::Usage;
use super::ps::names;
use super::table;
use super::tree::Tree;
use super::{columns, status::Status};
use crate::cli::{Exit, Failure, Outcome, say};
use serde_json::Value;
use std::{fs, io, iter};

const HEAD: [&str; 7] = ["MONTH", "USER", "GROUP", "TASKS", "CORE-HOURS", "GPU-HOURS", "GIB-HOURS"];
const KEYS: [&str; 7] = ["month", "uid", "gid", "tasks", "core_hours", "gpu_hours", "gib_hours"];

pub(super) fn run(args: &Usage) -> Outcome {
    let path = Tree::of(&args.place)?.dir.join("../sched/usage");
    let text = fs::read_to_string(&path).map_err(|e| Failure::at("read", &path, &e))?;
    let accounts = Status::rows(&text);
    if args.json {
        let accounts: Value = accounts.map(|account| Value::Object(account.0)).collect();
        say(format_args!("{accounts:#}"));
        return Ok(Exit::Done);
    }
    let (users, groups) = (names("/etc/passwd"), names("/etc/group"));
    let row = |account: Status| {
        let mut row = KEYS.map(|key| account.word(key));
        for (at, names) in [(1, &users), (2, &groups)] {
            if let Some(name) = names.get(&row[at]) {
                row[at].clone_from(name);
            }
        }
        row
    };
    let rows: Vec<_> = iter::once(HEAD.map(str::to_owned)).chain(accounts.map(row)).collect();
    say(table::text(&rows, columns(&io::stdout())));
    Ok(Exit::Done)
}
