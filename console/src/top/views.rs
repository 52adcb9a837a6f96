//! Converts the console's pages to rows of text for `kos top`.

use super::text::Row;
use crate::amount::Bar;
use crate::answer::Made;
use crate::figures::Chart;
use crate::jobs::Wanted;
use crate::pages::Frame;
use crate::pages::job::{Action, One};
use crate::pages::jobs::{self, Jobs};
use crate::pages::nodes::Nodes;
use crate::pages::overview::Overview;
use crate::pages::sched::Sched;
use crate::pages::storage::Storage;
use crate::source::Source;

/// Charts are omitted in terminals with fewer columns than this.
const CHART_COLUMNS_MIN: usize = 80;
const HEIGHTS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// The number of trailing lines shown from each of a job's stdout and stderr.
const PRINTED_MAX: usize = 12;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum View {
    #[default]
    Overview,
    Storage,
    Jobs(Wanted),
    Nodes(usize),
    Sched,
    Job(u64),
}

/// The loaded contents of a view.
#[derive(Debug, Default)]
pub(super) struct Sheet {
    /// The cluster's health and the user name, for the header.
    pub(super) how: Row,
    pub(super) rows: Vec<Row>,
    /// The available actions, if the view shows a single job.
    pub(super) actions: Vec<Action>,
    /// The view of the next page, if the list continues.
    pub(super) next: Option<View>,
}

impl View {
    pub(super) fn sheet(&self, source: &Source, columns: usize) -> Made<Sheet> {
        Ok(match self {
            Self::Overview => overview(&Overview::of(source)?, columns),
            Self::Storage => storage(&Storage::of(source)?),
            Self::Jobs(wanted) => jobs(&Jobs::of(source, wanted.clone())?),
            Self::Nodes(from) => nodes(&Nodes::of(source, *from)?),
            Self::Sched => sched(&Sched::of(source)?),
            Self::Job(id) => job(One::of(source, *id)?),
        })
    }
}

impl Sheet {
    fn new(frame: &Frame, first: Row) -> Self {
        let how = Row::of(format!("{} {}", frame.how.sign, frame.how.word), frame.how.class);
        Self {
            how: how.and(format!("  {}", frame.user.as_deref().unwrap_or_default()), "soft"),
            rows: vec![first],
            ..Self::default()
        }
    }

    /// Starts a view with the cluster's health summary, remarks and rebuild progress.
    fn of_health(frame: &Frame, remarks: &[String], rebuild: Option<&(String, Bar)>) -> Self {
        let how = &frame.how;
        let mut sheet = Self::new(frame, Row::of(format!("{} ", how.sign), how.class).and(&how.text, "head"));
        sheet.say([&how.more].into_iter().chain(remarks));
        sheet.rows.extend(rebuild.map(|(text, bar)| Row::of(format!("  {text}  "), "").bar(Some(bar), 30)));
        sheet
    }

    fn say<'a>(&mut self, lines: impl IntoIterator<Item = &'a String>) {
        self.rows.extend(
            lines.into_iter().filter(|line| !line.is_empty()).map(|line| Row::of(format!("  {line}"), "")),
        );
    }

    /// Appends a section with a heading, unless the section has no rows.
    fn part(&mut self, head: &str, rows: impl IntoIterator<Item = Row>) {
        let mut rows = rows.into_iter().peekable();
        if rows.peek().is_some() {
            self.rows.push(Row::default());
            self.rows.extend((!head.is_empty()).then(|| Row::of(head, "head")).into_iter().chain(rows));
        }
    }
}

fn cells<S: AsRef<str>>(texts: impl IntoIterator<Item = S>, width: usize) -> Row {
    texts.into_iter().fold(Row::default(), |row, text| row.cell(text.as_ref(), width, ""))
}

fn full(row: Row, of: Option<&(Bar, String)>, width: usize) -> Row {
    row.bar(of.map(|(bar, _)| bar), 6).cell(of.map_or("", |(_, text)| text), width, "")
}

fn of_job(job: &jobs::Row) -> Row {
    let row = Row::of(format!("{} ", job.sign), job.class)
        .cell(&job.id.to_string(), 6, "")
        .cell(&job.name, 16, "head");
    let mut row = row.cell(&job.user, 8, "").cell(&job.time, 6, "");
    if job.bar.is_some() {
        row = row.bar(job.bar.as_ref(), 10).and(format!("{}  ", job.far), "");
    }
    row = row.and(if job.never { "✕ cannot run: " } else { "" }, "act").and(&job.why, "");
    row.job = Some(job.id);
    row
}

fn chart(chart: &Chart, columns: usize) -> Row {
    let height = |value: Option<f64>| value.map_or(' ', |value| HEIGHTS[(value * 7.0).round() as usize]);
    let line: String = chart.steps(columns - 54).into_iter().map(height).collect();
    Row::default()
        .cell(chart.name, 22, "")
        .cell(&chart.now, 11, "head")
        .and(line, "on")
        .and(format!("  {}", chart.top_text), "soft")
}

fn overview(page: &Overview, columns: usize) -> Sheet {
    let mut sheet = Sheet::of_health(&page.frame, &page.remarks, page.rebuild.as_ref());
    let amounts = page.amounts.iter().map(|one| {
        Row::default()
            .cell(one.name, 11, "")
            .bar(Some(&one.bar), 30)
            .and(format!("{} free of {}", one.free, one.total), "")
    });
    sheet.part("", amounts);
    sheet.part(
        &format!("Last {} minutes", page.charts.first().map_or(0, Chart::minutes)),
        page.charts.iter().filter(|_| columns >= CHART_COLUMNS_MIN).map(|one| chart(one, columns)),
    );
    let counts = page.counts.iter().fold(Row::of("Jobs", "head"), |row, one| {
        row.and(format!("   {} ", one.sign), one.class).and(format!("{} {}", one.number, one.word), "")
    });
    sheet.part("", [counts].into_iter().chain(page.waiting.iter().map(of_job)));
    let services = page.services.iter().map(|one| {
        let mut row = cells([&one.name, &one.address], 16).and(&one.how, "");
        row.job = Some(one.id);
        row
    });
    sheet.part("Services", services);
    sheet.part(
        "",
        page.events.iter().map(|one| {
            Row::default().cell(&one.ago, 6, "soft").cell(&one.kind, 10, "soft").and(&one.text, "")
        }),
    );
    sheet
}

fn storage(page: &Storage) -> Sheet {
    let mut sheet = Sheet::of_health(&page.frame, &page.remarks, page.rebuild.as_ref());
    let disks = page.disks.iter().map(|disk| {
        let row = full(
            Row::default().cell(&disk.node, 12, "head").cell(&disk.dir, 24, ""),
            disk.space.as_ref(),
            20,
        );
        row.and(if disk.failed.is_empty() { String::new() } else { format!("✕ {}", disk.failed) }, "act")
    });
    sheet.part("Disks", disks);
    let stripes = page.stripes.iter().map(|(what, number, is_bad)| {
        Row::default().cell(number, 10, if *is_bad { "look" } else { "" }).and(what, "")
    });
    sheet.part("Stripes", stripes);
    for (head, all) in [("Memory tier by share", &page.shares), ("Usage and quotas", &page.quotas)] {
        sheet.part(
            head,
            all.iter().map(|one| cells([&one.name], 24).bar(one.bar().as_ref(), 20).and(one.text(), "")),
        );
    }
    let types = page.types.iter().map(|(name, states)| cells([name].into_iter().chain(states), 10));
    sheet.part("Memory type Free        Used        Pinned      Dirty       Cached      Spilled", types);
    let calls = page.calls.iter().map(|one| cells([&one.name, &one.number, &one.half, &one.most], 12));
    sheet.part("Call          Count         Median        p99", calls);
    sheet.part("Slowest calls", page.slow.iter().map(|one| cells(one, 12)));
    sheet.part(
        "Snapshot                Retained                Freed if deleted",
        page.held.iter().map(|one| cells(one, 22)),
    );
    sheet.part("Cached copies Files         Size", page.copies.iter().map(|one| cells(one, 12)));
    sheet
}

fn jobs(page: &Jobs) -> Sheet {
    let mut sheet = Sheet::new(&page.frame, Row::of(&page.sentence, "head"));
    sheet.say([&page.reasons]);
    let chips = page.chips.iter().fold(Row::default(), |row, chip| {
        row.and(format!("{} {}", chip.word, chip.number).trim_end(), if chip.is_on { "here" } else { "" })
            .and("   ", "")
    });
    let filter =
        if page.wanted.name.is_empty() { String::new() } else { format!("name: {}", page.wanted.name) };
    sheet.part("", [chips.and(filter, "head")]);
    sheet.part("  Job     Name              User      Time    Details", page.rows.iter().map(of_job));
    sheet.part("", page.rows.is_empty().then(|| Row::of("No matching jobs.", "")));
    sheet.next = page.after.map(|after| View::Jobs(Wanted { after: Some(after), ..page.wanted.clone() }));
    sheet
}

fn nodes(page: &Nodes) -> Sheet {
    let mut sheet = Sheet::new(&page.frame, Row::of(&page.sentence, "head"));
    let nodes = page.nodes.iter().map(|node| {
        let row = if node.answers { Row::of("● ", "on") } else { Row::of("▲ ", "look") }
            .cell(&node.name, 10, "head");
        let row = full(full(row, node.load.as_ref(), 10), node.memory.as_ref(), 20).cell(&node.busy, 8, "");
        let runs: Vec<_> = node.runs.iter().map(|(name, _)| name.as_str()).collect();
        row.and(runs.join(", "), "").and(format!(" {}", node.more_of_it), "soft")
    });
    sheet.part(
        "  Node        Load / cores        System memory                 Tasks     Running jobs",
        nodes,
    );
    let gpus = page.gpus.iter().map(|gpu| {
        full(cells([&gpu.node, &gpu.number], 10).cell(&gpu.model, 20, ""), gpu.memory.as_ref(), 20)
            .cell(&gpu.busy, 5, "")
            .and(&gpu.heat, "")
    });
    sheet.part("GPUs", gpus);
    sheet.next = page.next.map(View::Nodes);
    sheet
}

fn sched(page: &Sched) -> Sheet {
    let mut sheet = Sheet::new(&page.frame, Row::of(&page.sentence, "head"));
    sheet.say([&page.more]);
    sheet.part(
        "Jobs by queue time",
        page.steps.iter().map(|step| cells([step.word, &step.number], 12).bar(Some(&step.bar), 30)),
    );
    sheet.part("Queued jobs", page.waiting.iter().map(of_job));
    sheet.part("Statistics", page.figures.iter().map(|(name, value)| cells([name], 24).and(value, "")));
    sheet.part(
        "User          Tasks         Core hours    GPU hours     GiB hours",
        page.usage.iter().map(|one| cells(one, 12)),
    );
    sheet
}

fn job(page: One) -> Sheet {
    let mut sheet =
        Sheet::new(&page.frame, Row::of(&page.name, "head").and(format!("  (job {})", page.id), "soft"));
    sheet.rows.push(Row::of(format!("{} ", page.sign), page.class).and(&page.life, ""));
    sheet.say(page.why.iter().chain(
        &page.address.as_ref().map(|address| format!("The service accepts connections at {address}.")),
    ));
    let troubled = page.troubled.iter().map(|task| {
        Row::of(format!("Task #{}: {} on {} {}", task.index, task.state, task.node, task.reason), "")
    });
    sheet.part(
        "",
        page.tasks.iter().map(|(bar, text)| Row::default().bar(Some(bar), 30).and(text, "")).chain(troubled),
    );
    if let Some((head, nodes)) = &page.places {
        sheet.part(head, nodes.iter().map(|(node, numbers)| cells([node], 14).and(numbers, "")));
    }
    for (head, text) in [("Standard error", &page.stderr), ("Standard output", &page.stdout)] {
        let lines = text.lines().skip(text.lines().count().saturating_sub(PRINTED_MAX));
        sheet.part(head, lines.map(|line| Row::of(line, "")));
    }
    sheet.part("Resource usage", page.used.iter().map(|one| cells([one.name], 18).and(&one.text, "")));
    sheet.part(
        "Result files",
        page.results.iter().map(|(name, size)| Row::of(format!("{name}  "), "").and(size, "soft")),
    );
    Sheet { actions: page.commands, ..sheet }
}
