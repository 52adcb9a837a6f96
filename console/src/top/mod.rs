//! `kos top`, which shows the console's pages in a terminal. It has the permissions of the user who runs it.
//!
//! Only a background thread accesses the mount, so the keyboard stays responsive if the mount stalls. The
//! submodules are:
//!
//! - `text` defines styled rows of text.
//! - `views` converts pages to such rows.
//! - `state` handles key presses.
//! - `screen` draws the result.

mod screen;
mod state;
mod text;
mod views;

use crate::job_action::JobAction;
use crate::response::HttpResult;
use crate::source::MountAccess;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use rustix::process::geteuid;
use state::{KeyOutcome, TopState};
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};
use text::TerminalTheme;
use views::{TopView, ViewContent};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The interval at which the UI thread checks for a result from the background thread that reads the mount.
const POLL: Duration = Duration::from_millis(100);
const POLL_WHILE_LOADING: Duration = Duration::from_millis(10);
/// The output width when `kos top` does not run in a terminal.
const COLUMNS: usize = 100;
const PRINT_TIMEOUT: Duration = Duration::from_secs(30);

/// A request to the background thread that reads the mount, as `(job action, view, terminal width)`. The
/// thread performs the action, if there is one, and then loads the view. At most one request is outstanding.
type ReaderRequest = (Option<JobAction>, TopView, usize);
/// The reader thread's response: the result of the job action, the requested view, and that view's contents.
type ReaderResponse = (Option<HttpResult<u64>>, TopView, HttpResult<ViewContent>);

pub(crate) fn run(mount: PathBuf) -> Result<(), String> {
    let name = mount.display().to_string();
    let (requests, responses) = start_reader(MountAccess::new(mount, Some(geteuid().as_raw())));
    if !(io::stdout().is_terminal() && io::stdin().is_terminal()) {
        return print(&requests, &responses).map_err(|why| format!("{name}: {why}"));
    }
    let shown =
        ratatui::try_init().and_then(|mut terminal| show(&mut terminal, &name, &requests, &responses));
    let restored = ratatui::try_restore();
    shown.and(restored).map_err(|e| format!("cannot use the terminal: {e}"))
}

fn start_reader(source: MountAccess) -> (Sender<ReaderRequest>, Receiver<ReaderResponse>) {
    let ((requests, incoming), (report, responses)) = (channel::<ReaderRequest>(), channel());
    thread::spawn(move || {
        for (change, view, columns) in incoming {
            let changed = change.map(|change| change.perform(&source));
            let content = view.load(&source, columns);
            if report.send((changed, view, content)).is_err() {
                break;
            }
        }
    });
    (requests, responses)
}

/// Prints the overview once, for use without a terminal.
fn print(requests: &Sender<ReaderRequest>, responses: &Receiver<ReaderResponse>) -> Result<(), String> {
    requests.send((None, TopView::Overview, COLUMNS)).map_err(|e| e.to_string())?;
    let (_, _, content) = responses
        .recv_timeout(PRINT_TIMEOUT)
        .map_err(|_late| "the mount is not responding; run `kos status`")?;
    let (content, theme) =
        (content.map_err(|why| format!("{} {}", why.text, why.more))?, TerminalTheme::from_env());
    let text: String =
        content.rows.iter().map(|row| format!("{}\n", theme.line(row).to_string().trim_end())).collect();
    match io::stdout().write_all(text.as_bytes()) {
        Err(e) if e.kind() != ErrorKind::BrokenPipe => Err(e.to_string()),
        _ => Ok(()),
    }
}

fn show(
    terminal: &mut DefaultTerminal,
    mount: &str,
    requests: &Sender<ReaderRequest>,
    responses: &Receiver<ReaderResponse>,
) -> io::Result<()> {
    let (mut state, theme) = (TopState::default(), TerminalTheme::from_env());
    let (mut is_loading, mut due, mut seen) = (false, Instant::now(), Instant::now());
    loop {
        if let Ok((changed, view, content)) = responses.try_recv() {
            let is_current = state.apply_response(changed, &view, content);
            (is_loading, seen) = (false, Instant::now());
            due = if is_current { seen + REFRESH_INTERVAL } else { seen };
        }
        if !is_loading
            && (state.pending_action.is_some()
                || state.content.is_none()
                || (!state.is_paused && Instant::now() >= due))
        {
            let request = (state.pending_action.take(), state.view.clone(), terminal.size()?.width.into());
            requests
                .send(request)
                .map_err(|_ended| io::Error::other("the thread that reads the mount has exited"))?;
            is_loading = true;
        }
        terminal.draw(|frame| screen::draw(frame, &state, theme, mount, seen.elapsed()))?;
        let is_soon = is_loading && seen.elapsed() < 2 * REFRESH_INTERVAL;
        if event::poll(if is_soon { POLL_WHILE_LOADING } else { POLL })? {
            match event::read()? {
                Event::Key(key) if key.kind == KeyEventKind::Press => match state.press(key) {
                    KeyOutcome::Stay => {}
                    KeyOutcome::Quit => return Ok(()),
                },
                Event::Resize(..) => due = Instant::now(),
                _ => {}
            }
        }
    }
}
