//! `kos sched compare`: simulates a recorded workload under each scheduling policy. The simulation uses the
//! real scheduler code, but needs no running node.
//!
//! The `table` module reads the CSV file, and the `workload` module converts the rows to jobs. The `chart`
//! module draws the results.

mod chart;
mod table;
mod workload;

use crate::cli::{Compare, Exit, Failure, Outcome, print_line};
use kos_core::job::sched::SchedulingPolicy;
use kos_core::job::sched::sim::{Sim, SimReport};
use kos_types::utf8_text;
use workload::Workload;

/// The policies to compare, each with a display name and its configuration in the format of
/// `/kos/sched/policy`.
const POLICIES: [(&str, &str); 8] = [
    ("fifo", "policy = 'fifo'\nbackfill = false"),
    ("fifo, backfill", "policy = 'fifo'"),
    ("round-robin", "policy = 'round-robin'"),
    ("priority", "policy = 'priority'\npreemptive = false"),
    ("preemptive", "policy = 'priority'"),
    ("mlfq", "policy = 'mlfq'"),
    ("fair", "policy = 'fair'"),
    ("gang", "policy = 'gang'"),
];

pub(crate) fn compare(args: &Compare) -> Outcome {
    let bytes = std::fs::read(&args.workload).map_err(|e| Failure::io("read", &args.workload, &e))?;
    let at_line = |why| Failure::new(format!("{}: {why}", args.workload.display()));
    let text = utf8_text(&bytes).map_err(|(line, why)| at_line(format!("line {line}: {why}")))?;
    let workload = Workload::parse(&text, args.nodes, args.cpus).map_err(at_line)?;
    let runs = run(&workload).map_err(Failure::new)?;
    print_line(table(&runs).trim_end());
    if let Some(path) = &args.svg {
        std::fs::write(path, chart::draw(&workload, &runs)).map_err(|e| Failure::io("write", path, &e))?;
    }
    Ok(Exit::Done)
}

/// The simulation of one policy, and its results.
struct PolicyRun<'a> {
    name: &'static str,
    sim: Sim<'a>,
    report: SimReport,
}

fn run(workload: &Workload) -> Result<Vec<PolicyRun<'_>>, String> {
    let one = |(name, text)| {
        let policy = SchedulingPolicy::parse(text).map_err(|why| format!("{name}: {why}"))?;
        let mut sim = Sim::new(&workload.loads, workload.nodes.clone());
        if !sim.run(&policy) {
            return Err(format!(
                "{name}: {} tasks would never run: they need more cores than the simulated nodes have; raise --cpus or --nodes",
                sim.active.len()
            ));
        }
        let report = sim.report();
        Ok(PolicyRun { name, sim, report })
    };
    POLICIES.into_iter().map(one).collect()
}

fn table(runs: &[PolicyRun<'_>]) -> String {
    let mut table = format!(
        "{:<15}{:>8}{:>8}{:>10}{:>11}{:>10}{:>9}{:>7}{:>10}\n",
        "seconds", "wait", "p95", "response", "turnaround", "tasks/h", "switches", "used", "makespan"
    );
    for PolicyRun { name, report, .. } in runs {
        let secs = |ms: u64| format!("{}.{}", ms / 1000, ms % 1000 / 100);
        table += &format!(
            "{name:<15}{:>8}{:>8}{:>10}{:>11}{:>10}{:>9}{:>6}%{:>10}\n",
            secs(report.wait_ms),
            secs(report.wait_p95_ms),
            secs(report.response_ms),
            secs(report.turnaround_ms),
            report.ended as u64 * 3_600_000 / report.makespan_ms.max(1),
            report.switches,
            report.busy_permille / 10,
            secs(report.makespan_ms),
        );
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_workload_matches_expected_table() {
        let workload = include_str!("../../../examples/scheduling/workload.csv");
        let workload = Workload::parse(workload, 2, 4).expect("good");
        let runs = run(&workload).expect("all run");
        assert_eq!(table(&runs), include_str!("../../../examples/scheduling/expected.txt"));
        let chart = chart::draw(&workload, &runs);
        assert!(POLICIES.iter().all(|(name, _)| chart.contains(name)) && chart.ends_with("</svg>\n"));
    }
}
