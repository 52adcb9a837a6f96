//! `kos usage`: prints the resources used by finished tasks, by month, user and group. The leader maintains
//! the totals, which include removed jobs.

use super::args::Usage;
use super::table;
use super::tree::JobsDir;
use crate::cli::progress::terminal_width;
use crate::cli::{Exit, Failure, Outcome, print_line};
use kos_types::accounts::{show_group, show_user};
use kos_view::status::StatusFields;
use serde_json::Value;
use std::{array, fs, io, iter};

const HEAD: [&str; 11] = [
    "MONTH",
    "USER",
    "GROUP",
    "TASKS",
    "CORE-HOURS",
    "GPU-HOURS",
    "GIB-HOURS",
    "GPU%",
    "GPU-GIB-MAX",
    "GPU-KWH",
    "COST",
];
const KEYS: [&str; 11] = [
    "month",
    "uid",
    "gid",
    "tasks",
    "core_hours",
    "gpu_hours",
    "gib_hours",
    "gpu_percent",
    "gpu_gib_max",
    "gpu_kwh",
    "cost",
];

pub(super) fn run(args: &Usage) -> Outcome {
    let path = JobsDir::open(&args.place)?.dir.join("../sched/usage");
    let text = fs::read_to_string(&path).map_err(|e| Failure::io("read", &path, &e))?;
    let accounts = StatusFields::rows(&text);
    if text.lines().count() > kos_types::limits::USAGE_ROWS_MAX {
        crate::cli::print_error("the list has reached its limit, so the oldest months may be missing");
    }
    if args.json {
        let accounts: Value = accounts.map(|account| Value::Object(account.0)).collect();
        print_line(format_args!("{accounts:#}"));
        return Ok(Exit::Done);
    }
    let has_prices = text.lines().next().is_some_and(|head| head.ends_with("\tcost"));
    print_line(if has_prices { render::<11>(accounts) } else { render::<10>(accounts) });
    Ok(Exit::Done)
}

/// Formats the first `N` columns.
fn render<const N: usize>(accounts: impl Iterator<Item = StatusFields>) -> String {
    let row = |account: StatusFields| {
        let mut row: [String; N] =
            array::from_fn(|at| match (KEYS[at], account.0.get(KEYS[at]).and_then(Value::as_f64)) {
                ("cost", Some(cost)) => format!("{cost:.2}"),
                (key, _) => account.display(key),
            });
        (row[1], row[2]) = (show_user(&row[1]), show_group(&row[2]));
        row
    };
    let rows: Vec<[String; N]> =
        iter::once(array::from_fn(|at| HEAD[at].to_owned())).chain(accounts.map(row)).collect();
    table::render(&rows, terminal_width(&io::stdout()))
}
