//! Draws the policy comparison as an SVG: a Gantt chart for each policy, followed by bars for the average
//! times.

use super::PolicyRun;
use super::workload::Workload;
use std::fmt::Write;

/// The colour of each job owner, from the colour-blind-safe Okabe-Ito palette. Further owners share the final
/// grey.
const COLOURS: [&str; 8] =
    ["#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00", "#f0e442", "#999999"];
const BARS: [(&str, &str); 3] = [("wait", "#444444"), ("response", "#888888"), ("turnaround", "#bbbbbb")];
/// The layout dimensions, in pixels.
const WIDTH: u64 = 1100;
const LEFT: u64 = 130;
const PLOT: u64 = WIDTH - LEFT - 70;
const GAP: u64 = 26;
const BAR: u64 = 12;

/// The SVG text so far, and the vertical position of the next element.
struct SvgCanvas {
    svg: String,
    y: u64,
}

pub(super) fn draw(workload: &Workload, runs: &[PolicyRun<'_>]) -> String {
    let mut page = SvgCanvas { svg: String::new(), y: 10 };
    let owners: Vec<_> =
        (0..).zip(&workload.owners).map(|(uid, owner)| (owner.as_str(), colour(uid))).collect();
    page.legend(&owners);
    let ends = runs.iter().map(|run| run.report.makespan_ms).max().unwrap_or(1);
    let first = workload.loads.iter().map(|load| load.request.submitted_ms).min().unwrap_or(0);
    for run in runs {
        page.gantt(workload, run, first, ends.max(1));
    }
    page.axis(ends.max(1));
    page.y += GAP;
    page.legend(&BARS);
    page.averages(runs);
    let height = page.y;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" font-family=\"sans-serif\" \
         font-size=\"12\">\n<rect width=\"{WIDTH}\" height=\"{height}\" fill=\"white\"/>\n{}</svg>\n",
        page.svg
    )
}

fn colour(uid: usize) -> &'static str {
    COLOURS[uid.min(COLOURS.len() - 1)]
}

impl SvgCanvas {
    fn text(&mut self, x: u64, y: u64, anchor: &str, text: &str) {
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        let _never_fails =
            writeln!(self.svg, "<text x=\"{x}\" y=\"{y}\" text-anchor=\"{anchor}\">{text}</text>");
    }

    /// Adds a rectangle. `x` and `width` are in tenths of a pixel, so that short tasks stay visible.
    fn rect(&mut self, (x, width): (u64, u64), (y, height): (u64, u64), fill: &str) {
        let (x, width) = (x as f64 / 10.0, width.max(1) as f64 / 10.0);
        let _never_fails = writeln!(
            self.svg,
            "<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" fill=\"{fill}\"/>"
        );
    }

    fn legend(&mut self, entries: &[(&str, &str)]) {
        let mut x = LEFT;
        for (name, fill) in entries.iter().take(COLOURS.len()) {
            self.rect((x * 10, 120), (self.y, 12), fill);
            self.text(x + 17, self.y + 10, "start", name);
            x += 40 + 8 * name.chars().count() as u64;
        }
        self.y += GAP;
    }

    /// Adds one policy's Gantt chart, with a row for each core of each node.
    fn gantt(&mut self, workload: &Workload, run: &PolicyRun<'_>, first: u64, ends: u64) {
        let cores: u64 = workload.nodes.iter().map(|node| u64::from(node.capacity.cpus)).sum();
        let row = (80 / cores).clamp(1, 10);
        self.text(10, self.y + 12, "start", run.name);
        let mut spans = run.sim.spans.clone();
        spans.sort_by_key(|span| (span.from_ms, span.task));
        for (at, node) in workload.nodes.iter().enumerate() {
            let height = row * u64::from(node.capacity.cpus);
            self.text(LEFT - 6, self.y + height / 2 + 4, "end", &node.name);
            self.rect((LEFT * 10, PLOT * 10), (self.y, height), "#f4f4f4");
            let mut free_from = vec![0; node.capacity.cpus as usize];
            for span in spans.iter().filter(|span| span.node == at) {
                let request = &workload.loads[run.sim.tasks[span.task].load].request;
                let x = |ms: u64| LEFT * 10 + (ms - first) * PLOT * 10 / ends;
                let (from, until) = (x(span.from_ms), x(span.until_ms));
                let free = (0..).zip(&mut free_from).filter(|(_, free)| **free <= span.from_ms);
                for (core, free) in free.take(request.need.cpus as usize) {
                    *free = span.until_ms;
                    let y = self.y + core * row;
                    self.rect((from, until - from), (y, row), colour(request.uid as usize));
                }
            }
            self.y += height + 3;
        }
        self.y += 10;
    }

    fn axis(&mut self, ends: u64) {
        // Choose a round number of seconds that gives five to twelve tick marks.
        let steps = (0..).flat_map(|power| [1, 2, 5].map(|digit| digit * 10_u64.pow(power) * 1000));
        let step = steps.into_iter().find(|step| ends / step <= 12).unwrap_or(ends);
        for mark in (0..=ends / step).map(|count| count * step) {
            self.text(LEFT + mark * PLOT / ends, self.y + 8, "middle", &format!("{} s", mark / 1000));
        }
        self.y += 12;
    }

    fn averages(&mut self, runs: &[PolicyRun<'_>]) {
        let of = |run: &PolicyRun<'_>| [run.report.wait_ms, run.report.response_ms, run.report.turnaround_ms];
        let most = runs.iter().flat_map(of).max().unwrap_or(1).max(1);
        for run in runs {
            self.text(10, self.y + 22, "start", run.name);
            for (ms, (_, fill)) in of(run).into_iter().zip(BARS) {
                let width = ms * PLOT / most;
                self.rect((LEFT * 10, width * 10), (self.y, BAR), fill);
                self.text(LEFT + width + 5, self.y + 10, "start", &format!("{} s", ms / 1000));
                self.y += BAR + 1;
            }
            self.y += 8;
        }
        self.y += 10;
    }
}
