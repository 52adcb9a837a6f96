//! `sinfo`: shows the only partition and its workers.

use super::cells::{Column, line, parse_long_format, parse_short_format};
use super::error::SlurmResult;
use super::options::{self, PARTITION, ParsedArgs};
use super::workers::{self, Worker};
use crate::cli::print_verbatim;
use crate::jobs::tree::JobsDir;
use kos_core::job::spec::expand_hostlist;
use std::collections::BTreeMap;

const OPTIONS: &str = "all,a clusters=M dead,d exact,e Format=O format=o federation, help, hide, iterate=i list-reasons,R local, \
    long,l Node,N noconvert, noheader,h nodes=n partition=p reservation,T responding,r sort=S states=t summarize,s verbose,v \
    version,V";
const FORMAT: &str = "%9P %5a %.10l %.6D %6t %N";
const NODE_FORMAT: &str = "%N %.6D %9P %6t";
const SUMMARY_FORMAT: &str = "%9P %5a %.10l %.16F %N";
const REASON_FORMAT: &str = "%20E %9u %19H %N";
const UNSUPPORTED: &str = "help iterate long reservation sort version";

/// A column. Workers share a row if all columns that describe a single worker have the same values.
#[derive(Clone, Copy)]
enum Field {
    Fixed(&'static str),
    OfWorker(fn(&Worker) -> String),
    OfRow(fn(&[Worker]) -> String),
}

/// Each field with its `-o` letter, its `-O` name and its heading.
const FIELDS: [(char, &str, &str, Field); 21] = [
    // The asterisk marks the default partition.
    ('P', "Partition", "PARTITION", Field::OfRow(|_| format!("{PARTITION}*"))),
    ('R', "PartitionName", "PARTITION", Field::Fixed(PARTITION)),
    ('a', "Available", "AVAIL", Field::Fixed("up")),
    ('l', "Time", "TIMELIMIT", Field::Fixed("infinite")),
    ('f', "Features", "AVAIL_FEATURES", Field::Fixed("(null)")),
    ('t', "StateCompact", "STATE", Field::OfWorker(|worker| worker.state.to_owned())),
    ('T', "StateLong", "STATE", Field::OfWorker(|worker| worker.long_state().to_owned())),
    ('n', "NodeHost", "HOSTNAMES", Field::OfWorker(|worker| worker.host.clone())),
    ('G', "Gres", "GRES", Field::OfWorker(|worker| gpus(worker.gpus))),
    (' ', "GresUsed", "GRES_USED", Field::OfWorker(|worker| format!("gpu:{}", worker.gpus_used))),
    ('m', "Memory", "MEMORY", Field::OfWorker(|worker| (worker.mem_bytes >> 20).to_string())),
    ('D', "Nodes", "NODES", Field::OfRow(|row| row.len().to_string())),
    (
        'N',
        "NodeList",
        "NODELIST",
        Field::OfRow(|row| Vec::from_iter(row.iter().map(|one| &*one.name)).join(",")),
    ),
    ('c', "CPUs", "CPUS", Field::OfRow(|row| row.iter().map(|one| one.cores).max().unwrap_or(0).to_string())),
    ('F', "NodeAIOT", "NODES(A/I/O/T)", Field::OfRow(|row| by_use(row, |one| (one.cores_used.min(1), 1)))),
    ('C', "CPUsState", "CPUS(A/I/O/T)", Field::OfRow(|row| by_use(row, |one| (one.cores_used, one.cores)))),
    ('A', "NodeAI", "NODES(A/I)", Field::OfRow(allocated_and_idle)),
    (
        'E',
        "Reason",
        "REASON",
        Field::OfWorker(|worker| worker.reason.as_ref().map_or("none", |(text, _)| text).to_owned()),
    ),
    ('H', "Timestamp", "TIMESTAMP", Field::OfWorker(reason_time)),
    // Only the audit log records who began a maintenance.
    ('u', "User", "USER", Field::Fixed("Unknown")),
    ('V', "Cluster", "CLUSTER", Field::Fixed(PARTITION)),
];

fn reason_time(worker: &Worker) -> String {
    worker.reason.as_ref().and_then(|(_, since)| *since).map_or_else(|| "Unknown".to_owned(), kos_types::utc)
}

fn gpus(count: u64) -> String {
    if count == 0 { "(null)".to_owned() } else { format!("gpu:{count}") }
}

/// Formats the allocated, idle, other and total amounts. `of` returns a worker's allocated and total amount.
fn by_use(row: &[Worker], of: fn(&Worker) -> (u64, u64)) -> String {
    let (mut allocated, mut idle, mut total) = (0, 0, 0);
    for worker in row {
        let (used, all) = of(worker);
        let used = used.min(all);
        (allocated, total) = (allocated + used, total + all);
        idle += if worker.reason.is_some() { 0 } else { all - used };
    }
    format!("{allocated}/{idle}/{}/{total}", total - allocated - idle)
}

fn allocated_and_idle(row: &[Worker]) -> String {
    let all = by_use(row, |one| (one.cores_used.min(1), 1));
    Vec::from_iter(all.split('/').take(2)).join("/")
}

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult {
    let mut parsed = options::parse(OPTIONS, words, false)?;
    parsed.add_environment(OPTIONS, "SINFO", "FORMAT SORT");
    parsed.refuse(UNSUPPORTED)?;
    let find = |is_it: &dyn Fn(char, &str) -> bool| {
        let found = FIELDS.iter().find(|(letter, name, ..)| is_it(*letter, name));
        found.map(|&(_, _, heading, field)| (field, heading.to_owned()))
    };
    let usual = match (parsed.has("summarize"), parsed.has("Node")) {
        _ if parsed.has("list-reasons") => REASON_FORMAT,
        (true, _) => SUMMARY_FORMAT,
        (false, true) => NODE_FORMAT,
        (false, false) => FORMAT,
    };
    let columns = match parsed.value("Format") {
        Some(names) => {
            parse_long_format(names, "node", |asked| find(&|_, name| name.eq_ignore_ascii_case(asked)))?
        }
        None => parse_short_format(parsed.value("format").unwrap_or(usual), |asked| {
            find(&|letter, _| letter == asked && letter != ' ')
        })?,
    };
    let rows = rows(workers::all(tree)?, &columns, &parsed)?;
    if !parsed.has("noheader") {
        print_verbatim(line(&columns, |_, heading| heading.to_owned()));
    }
    for row in rows {
        print_verbatim(line(&columns, |field, _| match field {
            Field::Fixed(text) => text.to_owned(),
            Field::OfWorker(value) => value(&row[0]),
            Field::OfRow(value) => value(&row),
        }));
    }
    Ok(())
}

/// Selects the workers that the options ask for, and groups them into rows.
fn rows(
    workers: Vec<Worker>,
    columns: &[Column<Field>],
    parsed: &ParsedArgs,
) -> Result<Vec<Vec<Worker>>, String> {
    let (names, states) = (expand_hostlist(&parsed.list("nodes").join(","))?, parsed.list("states"));
    let mut rows = BTreeMap::<_, Vec<_>>::new();
    for worker in workers.into_iter().filter(|worker| worker.is_among(&names)) {
        let matches = |wanted: &&str| {
            // In a filter, `drain` also stands for the machines that still run jobs.
            [worker.state, worker.long_state(), "all", if worker.state == "drng" { "drain" } else { "all" }]
                .iter()
                .any(|own| own.eq_ignore_ascii_case(wanted))
        };
        let is_excluded = parsed.has(if worker.state == "down" { "responding" } else { "dead" })
            || parsed.has("list-reasons") && worker.reason.is_none();
        if !is_excluded && (states.is_empty() || states.iter().any(matches)) {
            let values = columns.iter().filter_map(|column| match column.field {
                Some((Field::OfWorker(value), ..)) => Some(value(&worker)),
                _ => None,
            });
            let name = parsed.has("Node").then(|| worker.name.clone());
            let key = (name, Vec::from_iter(values), parsed.has("exact").then_some(worker.cores));
            rows.entry(key).or_default().push(worker);
        }
    }
    Ok(rows.into_values().collect())
}
