//! Draws the terminal screen: a header, as many rows as fit, and a footer with key hints or a prompt.

use super::state::{Prompt, State};
use super::text::{Look, Row};
use super::views::View;
use crate::pages::PAGES;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::text::Text;
use std::time::Duration;

/// If the displayed data is at least this old, the header shows its age.
const FRESH: Duration = Duration::from_secs(10);
/// Page names are abbreviated in terminals with fewer columns than this.
const WIDE: u16 = 100;
/// The mount point is omitted from the header in terminals with fewer columns than this.
const NARROW: u16 = 80;
const HELP: [&str; 6] = [
    "1 to 5   switch between pages         a   run the job again",
    "j k      move down or up              s   suspend or resume the job",
    "Enter    open the job (Esc: back)     x   cancel the job (asks first)",
    "/        search by job name or ID     d   remove the job (asks first)",
    "Tab      filter jobs by state         n   show the next page",
    "space    pause or resume updates      q   quit",
];

pub(super) fn draw(frame: &mut Frame<'_>, state: &State, look: Look, mount: &str, age: Duration) {
    let foot = foot(state);
    let heights = [Constraint::Length(2), Constraint::Fill(1), Constraint::Length(foot.len() as u16)];
    let [top, middle, bottom] = Layout::vertical(heights).horizontal_margin(1).areas(frame.area());

    let how = match &state.sheet {
        _ if state.is_held => Row::of("paused", "look"),
        _ if age >= FRESH => Row::of(format!("▲ updated {} s ago", age.as_secs()), "look"),
        sheet => sheet.as_ref().map(|sheet| sheet.how.clone()).unwrap_or_default(),
    };
    frame.render_widget(look.line(&head(state, mount, top.width)), top);
    frame.render_widget(look.line(&how).right_aligned(), top);

    let rows = state.sheet.as_ref().map_or(&[][..], |sheet| &sheet.rows);
    let marked = rows.iter().position(|row| row.job.is_some() && row.job == state.marked);
    let room = usize::from(middle.height);
    let past = marked.map_or(0, |marked| (marked + 1).saturating_sub(room)) + state.scrolled;
    let past = past.min(rows.len().saturating_sub(room));
    let line = |(nth, row)| {
        let mut line = look.line(row);
        line.spans.insert(0, if Some(nth) == marked { "> " } else { "  " }.into());
        line
    };
    // The summary in the first row stays visible while the other rows scroll.
    let shown = rows.iter().enumerate().filter(|&(nth, _)| nth == 0 || nth > past);
    frame.render_widget(shown.take(room).map(line).collect::<Text<'_>>(), middle);
    frame.render_widget(foot.iter().map(|row| look.line(row)).collect::<Text<'_>>(), bottom);
}

fn head(state: &State, mount: &str, columns: u16) -> Row {
    let at = match state.view {
        View::Overview => 0,
        View::Storage => 1,
        View::Jobs(_) | View::Job(_) => 2,
        View::Nodes(_) => 3,
        View::Sched => 4,
    };
    let start = if columns + 2 < NARROW {
        Row::default()
    } else {
        Row::default().cell(mount, mount.len().min(16), "head")
    };
    PAGES.iter().enumerate().fold(start, |row, (nth, (_, name))| {
        let name = if columns + 2 < WIDE { &name[..4] } else { name };
        row.and(format!("{} {name}", nth + 1), if nth == at { "here" } else { "" }).and("  ", "")
    })
}

fn foot(state: &State) -> Vec<Row> {
    let rows = match (&state.prompt, &state.sheet) {
        (Prompt::Help, _) => HELP.map(|line| Row::of(line, "")).into(),
        (Prompt::Find(typed), _) => vec![Row::of("Job name or ID: ", "head").and(typed, "").and(" ", "here")],
        (Prompt::Sure { line, question, .. }, _) => {
            vec![Row::of(format!("$ {line}"), ""), Row::of(question, "look"), Row::of("y yes  n no", "head")]
        }
        (Prompt::Said(row), _) => vec![row.clone()],
        (Prompt::Keys, Some(sheet)) if matches!(state.view, View::Job(_)) => {
            let keys = sheet
                .actions
                .iter()
                .filter_map(|one| Some(format!("{} {}  ", one.button?.1, one.what.to_lowercase())));
            vec![Row::of(keys.collect::<String>() + "Esc back  ? help  q quit", "soft")]
        }
        (Prompt::Keys, sheet) => {
            let more =
                if sheet.as_ref().is_some_and(|sheet| sheet.next.is_some()) { "n next page  " } else { "" };
            vec![Row::of(format!("j k move  Enter open  / search  {more}? help  q quit"), "soft")]
        }
    };
    [Row::default()].into_iter().chain(rows).collect()
}
