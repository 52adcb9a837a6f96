//! The UI state of `kos top` and its handling of key presses. This module performs no I/O.

use super::text::Row;
use super::views::{Sheet, View};
use crate::answer::Made;
use crate::change::Change;
use crate::jobs::{CLOSED, Wanted};
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// The job state filters through which the Tab key cycles.
const STATES: [&str; 7] = ["", "running", "queued", "failed", "cancelled", "done", CLOSED];
const TYPED_MAX: usize = 60;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) view: View,
    /// The view to which Esc returns from a job's page.
    before: View,
    /// The contents of the current view, or `None` while they are loading.
    pub(super) sheet: Option<Sheet>,
    /// The ID of the selected job. A row index would not work, because lists change between refreshes.
    pub(super) marked: Option<u64>,
    /// The number of rows scrolled beyond the selected job, or from the top if no job is selected.
    pub(super) scrolled: usize,
    pub(super) prompt: Prompt,
    /// A job action that is waiting to be sent to the reader thread.
    pub(super) change: Option<Change>,
    /// An action key that was pressed in a list. It takes effect once the selected job's page has loaded.
    pressed: Option<char>,
    pub(super) is_held: bool,
}

/// The contents of the footer: key hints, help, a search field, a confirmation prompt or a message.
#[derive(Debug, Default)]
pub(super) enum Prompt {
    #[default]
    Keys,
    Help,
    Find(String),
    Sure {
        change: Change,
        line: String,
        question: String,
    },
    Said(Row),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Stay,
    Quit,
}

impl State {
    /// Applies a response from the reader thread. Returns false if the current view is no longer the view
    /// that was loaded.
    pub(super) fn take(&mut self, changed: Option<Made<u64>>, view: &View, sheet: Made<Sheet>) -> bool {
        match changed {
            Some(Err(why)) => {
                self.prompt = Prompt::Said(Row::of(format!("✕ {} {}", why.text, why.more), "act"))
            }
            Some(Ok(id)) if self.view == *view && sheet.is_err() && *view == View::Job(id) => {
                self.go(self.before.clone())
            }
            Some(Ok(id)) if self.view == *view && *view != View::Job(id) => self.go(View::Job(id)),
            _ => {}
        }
        if self.view != *view {
            return false;
        }
        let trouble = |why: crate::answer::Refusal| {
            let rows =
                vec![Row::of("▲ ", "look").and(why.text, "head"), Row::of(format!("  {}", why.more), "")];
            Sheet { rows, ..Sheet::default() }
        };
        let sheet = sheet.unwrap_or_else(trouble);
        self.marked = self.marked.filter(|&id| sheet.rows.iter().any(|row| row.job == Some(id)));
        self.sheet = Some(sheet);
        if let Some(key) = self.pressed.take() {
            self.act(key);
        }
        true
    }

    fn go(&mut self, view: View) {
        if !matches!(self.view, View::Job(_)) {
            self.before = self.view.clone();
        }
        (self.view, self.sheet, self.scrolled, self.pressed) = (view, None, 0, None);
    }

    fn wanted(&self) -> Wanted {
        if let View::Jobs(wanted) = &self.view {
            Wanted { after: None, ..wanted.clone() }
        } else {
            Wanted::default()
        }
    }

    pub(super) fn press(&mut self, key: KeyEvent) -> Step {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return if key.code == KeyCode::Char('c') { Step::Quit } else { Step::Stay };
        }
        match (std::mem::take(&mut self.prompt), key.code) {
            (Prompt::Find(typed), code) => self.type_in(typed, code),
            (Prompt::Sure { change, .. }, KeyCode::Char('y')) => self.change = Some(change),
            (Prompt::Sure { .. } | Prompt::Help, _) => {}
            (_, KeyCode::Char('q')) => return Step::Quit,
            (_, code) => self.obey(code),
        }
        Step::Stay
    }

    fn type_in(&mut self, mut typed: String, code: KeyCode) {
        match code {
            KeyCode::Esc => return,
            KeyCode::Enter => {
                let view = typed
                    .parse()
                    .map_or_else(|_name| View::Jobs(Wanted { name: typed, ..self.wanted() }), View::Job);
                return self.go(view);
            }
            KeyCode::Backspace => drop(typed.pop()),
            KeyCode::Char(c) if typed.len() < TYPED_MAX => typed.push(c),
            _ => {}
        }
        self.prompt = Prompt::Find(typed);
    }

    fn obey(&mut self, code: KeyCode) {
        match code {
            KeyCode::Char('1') => self.go(View::Overview),
            KeyCode::Char('2') => self.go(View::Storage),
            KeyCode::Char('3') => self.go(View::Jobs(Wanted::default())),
            KeyCode::Char('4') => self.go(View::Nodes(0)),
            KeyCode::Char('5') => self.go(View::Sched),
            KeyCode::Char('j') | KeyCode::Down => self.step(true),
            KeyCode::Char('k') | KeyCode::Up => self.step(false),
            KeyCode::Enter => self.marked.into_iter().for_each(|id| self.go(View::Job(id))),
            KeyCode::Esc if matches!(self.view, View::Job(_)) => self.go(self.before.clone()),
            KeyCode::Tab => {
                let now = STATES.iter().position(|state| *state == self.wanted().state).unwrap_or_default();
                self.go(View::Jobs(Wanted {
                    state: STATES[(now + 1) % STATES.len()].to_owned(),
                    ..self.wanted()
                }));
            }
            KeyCode::Char('n') => self
                .sheet
                .as_ref()
                .and_then(|sheet| sheet.next.clone())
                .into_iter()
                .for_each(|next| self.go(next)),
            KeyCode::Char('/' | ':' | 'f') => self.prompt = Prompt::Find(String::new()),
            KeyCode::Char('?') => self.prompt = Prompt::Help,
            KeyCode::Char(' ') => self.is_held = !self.is_held,
            KeyCode::Char(key @ ('a' | 's' | 'x' | 'd')) => match (&self.view, self.marked) {
                (View::Job(_), _) => self.act(key),
                // Open the job's page first, so that the user sees which job the action affects.
                (_, Some(id)) => {
                    self.go(View::Job(id));
                    self.pressed = Some(key);
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// Moves the selection by one job. Scrolls by one row instead if no further job follows.
    fn step(&mut self, is_down: bool) {
        let Some(Sheet { rows, .. }) = &self.sheet else { return };
        let jobs: Vec<_> = rows.iter().filter_map(|row| row.job).collect();
        let at = jobs.iter().position(|&id| Some(id) == self.marked);
        if is_down {
            match jobs.get(at.map_or(0, |at| at + 1)) {
                Some(&id) => self.marked = Some(id),
                None => self.scrolled = (self.scrolled + 1).min(rows.len().saturating_sub(1)),
            }
        } else if self.scrolled > 0 {
            self.scrolled -= 1;
        } else {
            self.marked = at.and_then(|at| at.checked_sub(1)).map(|at| jobs[at]);
        }
    }

    fn act(&mut self, key: char) {
        let (View::Job(id), Some(sheet)) = (&self.view, &self.sheet) else { return };
        let action = sheet.actions.iter().find_map(|action| {
            let (word, _) = action.button.filter(|&(_, own)| own == key)?;
            Some((Change::named(word, *id)?, action))
        });
        match action {
            None => {
                self.prompt = Prompt::Said(Row::of(
                    "Not available: the job belongs to another user, or its state does not allow this action.",
                    "look",
                ))
            }
            Some((change, action)) if action.question.is_empty() => self.change = Some(change),
            Some((change, action)) => {
                self.prompt =
                    Prompt::Sure { change, line: action.line.clone(), question: action.question.clone() };
            }
        }
    }
}
