//! Converts the console's pages to rows of text for `kos top`.

use super::text::TextRow;
use crate::amount::Bar;
use crate::jobs::JobFilter;
use crate::metrics::Chart;
use crate::output::JobOutput;
use crate::pages::PageFrame;
use crate::pages::job::{JobPage, OfferedAction};
use crate::pages::jobs::{self, JobsPage};
use crate::pages::nodes::NodesPage;
use crate::pages::overview::OverviewPage;
use crate::pages::sched::SchedPage;
use crate::pages::storage::StoragePage;
use crate::response::HttpResult;
use crate::service::Service;
use crate::source::MountAccess;

/// Charts are omitted in terminals with fewer columns than this.
const CHART_COLUMNS_MIN: usize = 80;
const HEIGHTS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// The number of trailing lines shown from each of a job's stdout and stderr.
const OUTPUT_LINES_MAX: usize = 12;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum TopView {
    #[default]
    Overview,
    Storage,
    Jobs(JobFilter),
    Nodes(usize),
    Sched,
    Job(u64),
}

/// The loaded contents of a view.
#[derive(Debug, Default)]
pub(super) struct ViewContent {
    /// The cluster's health and the user name, for the header.
    pub(super) health: TextRow,
    pub(super) rows: Vec<TextRow>,
    /// The available actions, if the view shows a single job.
    pub(super) actions: Vec<OfferedAction>,
    /// The view of the next page, if the list continues.
    pub(super) next: Option<TopView>,
    /// Sentences that say what the view leaves out. Loading moves them to the end of `rows`.
    pub(super) notes: Vec<String>,
}

impl TopView {
    pub(super) fn load(&self, source: &MountAccess, columns: usize) -> HttpResult<ViewContent> {
        let mut content = match self {
            Self::Overview => overview(&OverviewPage::of(source)?, columns),
            Self::Storage => storage(&StoragePage::of(source)?),
            Self::Jobs(wanted) => jobs(&JobsPage::of(source, wanted.clone())?),
            Self::Nodes(from) => nodes(&NodesPage::of(source, *from)?),
            Self::Sched => sched(&SchedPage::of(source)?),
            Self::Job(id) => job(JobPage::of(source, *id, &[])?),
        };
        let notes = std::mem::take(&mut content.notes);
        content.add_section("", notes.iter().map(|note| TextRow::of(note, "soft")));
        Ok(content)
    }
}

impl ViewContent {
    fn new(frame: &PageFrame, first: TextRow) -> Self {
        let health = TextRow::of(format!("{} {}", frame.how.sign, frame.how.word), frame.how.class);
        Self {
            health: health.and(format!("  {}", frame.user.as_deref().unwrap_or_default()), "soft"),
            rows: vec![first],
            notes: frame.notes.clone(),
            ..Self::default()
        }
    }

    /// Starts a view with the cluster's health summary, remarks and rebuild progress.
    fn with_health(frame: &PageFrame, remarks: &[String], rebuild: Option<&(String, Bar)>) -> Self {
        let health = &frame.how;
        let mut content = Self::new(
            frame,
            TextRow::of(format!("{} ", health.sign), health.class).and(&health.text, "head"),
        );
        content.add_lines([&health.more].into_iter().chain(remarks));
        content
            .rows
            .extend(rebuild.map(|(text, bar)| TextRow::of(format!("  {text}  "), "").bar(Some(bar), 30)));
        content
    }

    fn add_lines<'a>(&mut self, lines: impl IntoIterator<Item = &'a String>) {
        self.rows.extend(
            lines
                .into_iter()
                .filter(|line| !line.is_empty())
                .map(|line| TextRow::of(format!("  {line}"), "")),
        );
    }

    fn note_omitted(&mut self, list: &str, more: usize) {
        if more > 0 {
            self.notes.push(format!("{list}: {more} more not shown."));
        }
    }

    /// Appends a section with a heading, unless the section has no rows.
    fn add_section(&mut self, head: &str, rows: impl IntoIterator<Item = TextRow>) {
        let mut rows = rows.into_iter().peekable();
        if rows.peek().is_some() {
            self.rows.push(TextRow::default());
            self.rows.extend((!head.is_empty()).then(|| TextRow::of(head, "head")).into_iter().chain(rows));
        }
    }
}

fn cells<S: AsRef<str>>(texts: impl IntoIterator<Item = S>, width: usize) -> TextRow {
    texts.into_iter().fold(TextRow::default(), |row, text| row.cell(text.as_ref(), width, ""))
}

fn usage_cells(row: TextRow, of: Option<&(Bar, String)>, width: usize) -> TextRow {
    row.bar(of.map(|(bar, _)| bar), 6).cell(of.map_or("", |(_, text)| text), width, "")
}

fn job_row(job: &jobs::JobRow) -> TextRow {
    let row = TextRow::of(format!("{} ", job.sign), job.class)
        .cell(&job.id.to_string(), 6, "")
        .cell(&job.name, 16, "head");
    let mut row = row.cell(&job.user, 8, "").cell(&job.time, 6, "");
    if job.bar.is_some() {
        row = row.bar(job.bar.as_ref(), 10).and(format!("{}  ", job.progress), "");
    }
    row = row.and(if job.never { "✕ cannot run: " } else { "" }, "act").and(&job.why, "");
    row.job = Some(job.id);
    row
}

fn chart(chart: &Chart, columns: usize) -> TextRow {
    let height = |value: Option<f64>| value.map_or(' ', |value| HEIGHTS[(value * 7.0).round() as usize]);
    let line: String = chart.steps(columns - 54).into_iter().map(height).collect();
    TextRow::default()
        .cell(chart.name, 22, "")
        .cell(&chart.now, 11, "head")
        .and(line, "on")
        .and(format!("  {}", chart.top_text), "soft")
}

fn overview(page: &OverviewPage, columns: usize) -> ViewContent {
    let mut content = ViewContent::with_health(&page.frame, &page.remarks, page.rebuild.as_ref());
    let amounts = page.amounts.iter().map(|one| {
        TextRow::default()
            .cell(one.name, 11, "")
            .bar(Some(&one.bar), 30)
            .and(format!("{} free of {}", one.free, one.total), "")
    });
    content.add_section("", amounts);
    content.add_section(
        &format!("Last {} minutes", page.charts.first().map_or(0, Chart::minutes)),
        page.charts.iter().filter(|_| columns >= CHART_COLUMNS_MIN).map(|one| chart(one, columns)),
    );
    for ranking in &page.load {
        let rows = ranking.rows.iter().map(|one| {
            let row = TextRow::default().cell(&one.name, 22, "").bar(Some(&one.bar), 14);
            one.rates.iter().fold(row, |row, rate| row.cell(rate, 10, ""))
        });
        let title = format!("Load by {}", ranking.title.to_lowercase());
        content.add_section(&format!("{title:<24}Share           Calls/s     Read/s      Written/s"), rows);
    }
    let counts = page.counts.iter().fold(TextRow::of("Jobs", "head"), |row, one| {
        row.and(format!("   {} ", one.sign), one.class).and(format!("{} {}", one.number, one.word), "")
    });
    content.add_section("", [counts].into_iter().chain(page.waiting.iter().map(job_row)));
    let services = page.services.iter().map(|one| {
        let mut row = cells([&one.name, &one.address], 16).and(&one.how, "");
        row.job = Some(one.id);
        row
    });
    content.add_section("Services", services);
    content.add_section(
        "",
        page.events.iter().map(|one| {
            TextRow::default().cell(&one.ago, 6, "soft").cell(&one.kind, 11, "soft").and(&one.text, "")
        }),
    );
    content
}

fn storage(page: &StoragePage) -> ViewContent {
    let mut content = ViewContent::with_health(&page.frame, &page.remarks, page.rebuild.as_ref());
    let disks = page.disks.iter().map(|disk| {
        let row = usage_cells(
            TextRow::default().cell(&disk.node, 12, "head").cell(&disk.dir, 24, ""),
            disk.space.as_ref(),
            20,
        );
        row.and(if disk.failed.is_empty() { String::new() } else { format!("✕ {}", disk.failed) }, "act")
    });
    content.add_section("Disks", disks);
    content.note_omitted("Disks", page.disks_more);
    content.note_omitted("Usage and quotas", page.quotas_more);
    let stripes = page.stripes.iter().map(|(what, number, is_bad)| {
        TextRow::default().cell(number, 10, if *is_bad { "look" } else { "" }).and(what, "")
    });
    content.add_section("Stripes", stripes);
    for (head, all) in [("Memory tier by share", &page.shares), ("Usage and quotas", &page.quotas)] {
        content.add_section(
            head,
            all.iter().map(|one| cells([&one.name], 24).bar(one.bar().as_ref(), 20).and(one.text(), "")),
        );
    }
    let types = page.types.iter().map(|(name, states)| cells([name].into_iter().chain(states), 10));
    content.add_section(
        "Memory type Free        Used        Pinned      Dirty       Cached      Spilled",
        types,
    );
    let calls = page.calls.iter().map(|one| cells([&one.name, &one.number, &one.half, &one.most], 12));
    content.add_section("Call          Count         Median        p99", calls);
    content.add_section("Slowest calls", page.slow.iter().map(|one| cells(one, 12)));
    content.add_section(
        "Snapshot                Retained                Freed if deleted",
        page.held.iter().map(|one| cells(one, 22)),
    );
    content.add_section("Cached copies Files         Size", page.copies.iter().map(|one| cells(one, 12)));
    content
}

fn jobs(page: &JobsPage) -> ViewContent {
    let mut content = ViewContent::new(&page.frame, TextRow::of(&page.sentence, "head"));
    content.add_lines([&page.reasons]);
    let chips = page.chips.iter().fold(TextRow::default(), |row, chip| {
        row.and(format!("{} {}", chip.word, chip.number).trim_end(), if chip.is_on { "here" } else { "" })
            .and("   ", "")
    });
    let filter =
        if page.wanted.name.is_empty() { String::new() } else { format!("name: {}", page.wanted.name) };
    content.add_section("", [chips.and(filter, "head")]);
    content
        .add_section("  Job     Name              User      Time    Details", page.rows.iter().map(job_row));
    let none = if page.after.is_some() { "No matching jobs on this page." } else { "No matching jobs." };
    content.add_section("", page.rows.is_empty().then(|| TextRow::of(none, "")));
    content.next =
        page.after.map(|after| TopView::Jobs(JobFilter { after: Some(after), ..page.wanted.clone() }));
    content
}

fn nodes(page: &NodesPage) -> ViewContent {
    let mut content = ViewContent::new(&page.frame, TextRow::of(&page.sentence, "head"));
    let nodes = page.nodes.iter().map(|node| {
        let row = if node.answers { TextRow::of("● ", "on") } else { TextRow::of("▲ ", "look") }
            .cell(&node.name, 10, "head");
        let row = usage_cells(usage_cells(row, node.load.as_ref(), 10), node.memory.as_ref(), 20)
            .cell(&node.busy, 8, "");
        let runs: Vec<_> = node.runs.iter().map(|(name, _)| name.as_str()).collect();
        let more = if node.more > 0 { format!(", and {} more", node.more) } else { String::new() };
        row.and(runs.join(", ") + &more, "").and(format!(" {}", node.details), "soft")
    });
    content.add_section(
        "  Node        Load / cores        System memory                 Tasks     Running jobs",
        nodes,
    );
    let disks =
        page.nodes.iter().filter(|node| node.disks.is_some() || node.maintenance.is_some()).map(|node| {
            usage_cells(TextRow::of("  ", "").cell(&node.name, 10, "head"), node.disks.as_ref(), 20)
                .and(node.maintenance.as_deref().unwrap_or_default(), "look")
        });
    content.add_section("  Node        Disks", disks);
    let gpus = page.gpus.iter().map(|gpu| {
        usage_cells(cells([&gpu.node, &gpu.number], 10).cell(&gpu.model, 20, ""), gpu.memory.as_ref(), 20)
            .cell(&gpu.busy, 5, "")
            .and(&gpu.heat, "")
    });
    content.add_section("GPUs", gpus);
    content.note_omitted("GPUs", page.gpus_more);
    content.next = page.next.map(TopView::Nodes);
    content
}

fn sched(page: &SchedPage) -> ViewContent {
    let mut content = ViewContent::new(&page.frame, TextRow::of(&page.sentence, "head"));
    content.add_lines([&page.more]);
    content.add_section(
        "Jobs by queue time",
        page.steps.iter().map(|step| cells([step.word, &step.number], 12).bar(Some(&step.bar), 30)),
    );
    content.add_section("Queued jobs", page.waiting.iter().map(job_row));
    content.add_section(
        "Statistics",
        page.statistics.iter().map(|(name, value)| cells([name], 24).and(value, "")),
    );
    content.add_section(
        "User          Tasks         Core hours    GPU hours     GiB hours",
        page.usage.iter().map(|one| cells(one, 12)),
    );
    content
}

fn job(page: JobPage) -> ViewContent {
    let mut content = ViewContent::new(
        &page.frame,
        TextRow::of(&page.name, "head").and(format!("  (job {})", page.id), "soft"),
    );
    content.rows.push(TextRow::of(format!("{} ", page.sign), page.class).and(&page.timeline, ""));
    content
        .add_lines(page.why.iter().chain(&page.service.as_ref().map(Service::sentence)).chain(&page.private));
    let troubled = page.troubled.iter().map(|task| {
        TextRow::of(format!("Task #{}: {} on {} {}", task.number, task.state, task.node, task.reason), "")
    });
    content.add_section(
        "",
        page.tasks
            .iter()
            .map(|(bar, text)| TextRow::default().bar(Some(bar), 30).and(text, ""))
            .chain(troubled),
    );
    if let Some((head, nodes)) = &page.places {
        content.add_section(head, nodes.iter().map(|(node, numbers)| cells([node], 14).and(numbers, "")));
    }
    for (head, output) in [("Standard error", &page.stderr), ("Standard output", &page.stdout)] {
        let text = match output {
            JobOutput::Lines { text, .. } => text,
            JobOutput::Unreadable(error) => &format!("Cannot read this file: {error}."),
            JobOutput::Empty | JobOutput::Private => continue,
        };
        let lines = text.lines().skip(text.lines().count().saturating_sub(OUTPUT_LINES_MAX));
        content.add_section(head, lines.map(|line| TextRow::of(line, "")));
    }
    content
        .add_section("Resource usage", page.used.iter().map(|one| cells([one.name], 18).and(&one.text, "")));
    content.add_section(
        "Result files",
        page.results.iter().map(|(name, size)| TextRow::of(format!("{name}  "), "").and(size, "soft")),
    );
    content.add_section("", page.times.iter().map(|[label, _, time]| cells([label], 18).and(time, "")));
    ViewContent { actions: page.commands, ..content }
}
