//! `kos top`, which shows the console's pages in a terminal, with the permissions of the user who runs it.
//!
//! Only a background thread accesses the mount, so the keyboard stays responsive if the mount stalls. `views`
//! converts pages to rows of `text`, `state` handles key presses, and `screen` draws the result.

mod screen;
mod state;
mod text;
mod views;

use crate::answer::Made;
use crate::change::Change;
use crate::source::Source;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use rustix::process::geteuid;
use state::{State, Step};
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};
use text::Look;
use views::{Sheet, View};

const PERIOD: Duration = Duration::from_secs(2);
/// The interval at which the UI thread checks for a result from the reader thread.
const POLL: Duration = Duration::from_millis(100);
const POLL_WHILE_READ: Duration = Duration::from_millis(10);
/// The output width when `kos top` does not run in a terminal.
const COLUMNS: usize = 100;
const PRINT_LIMIT: Duration = Duration::from_secs(30);

/// A request to the reader thread: an optional job action to perform first, the view to load, and the
/// terminal width. At most one request is outstanding.
type Order = (Option<Change>, View, usize);
/// The reader thread's response: the result of the job action, the requested view, and that view's contents.
type Report = (Option<Made<u64>>, View, Made<Sheet>);

pub(crate) fn run(mount: PathBuf) -> Result<(), String> {
    let name = mount.display().to_string();
    let (orders, reports) = start_reader(Source::new(mount, Some(geteuid().as_raw())));
    if !(io::stdout().is_terminal() && io::stdin().is_terminal()) {
        return print(&orders, &reports).map_err(|why| format!("{name}: {why}"));
    }
    let shown = ratatui::try_init().and_then(|mut terminal| show(&mut terminal, &name, &orders, &reports));
    let restored = ratatui::try_restore();
    shown.and(restored).map_err(|e| format!("cannot use the terminal: {e}"))
}

fn start_reader(source: Source) -> (Sender<Order>, Receiver<Report>) {
    let ((orders, ordered), (report, reports)) = (channel::<Order>(), channel());
    thread::spawn(move || {
        for (change, view, columns) in ordered {
            let changed = change.map(|change| change.make(&source));
            let sheet = view.sheet(&source, columns);
            if report.send((changed, view, sheet)).is_err() {
                break;
            }
        }
    });
    (orders, reports)
}

/// Prints the overview once, for use without a terminal.
fn print(orders: &Sender<Order>, reports: &Receiver<Report>) -> Result<(), String> {
    orders.send((None, View::Overview, COLUMNS)).map_err(|e| e.to_string())?;
    let (_, _, sheet) =
        reports.recv_timeout(PRINT_LIMIT).map_err(|_late| "the mount is not responding; run `kos status`")?;
    let (sheet, look) = (sheet.map_err(|why| format!("{} {}", why.text, why.more))?, Look::of_environment());
    let text: String =
        sheet.rows.iter().map(|row| format!("{}\n", look.line(row).to_string().trim_end())).collect();
    match io::stdout().write_all(text.as_bytes()) {
        Err(e) if e.kind() != ErrorKind::BrokenPipe => Err(e.to_string()),
        _ => Ok(()),
    }
}

fn show(
    terminal: &mut DefaultTerminal,
    mount: &str,
    orders: &Sender<Order>,
    reports: &Receiver<Report>,
) -> io::Result<()> {
    let (mut state, look) = (State::default(), Look::of_environment());
    let (mut is_read, mut due, mut seen) = (false, Instant::now(), Instant::now());
    loop {
        if let Ok((changed, view, sheet)) = reports.try_recv() {
            let is_current = state.take(changed, &view, sheet);
            (is_read, seen) = (false, Instant::now());
            due = if is_current { seen + PERIOD } else { seen };
        }
        if !is_read
            && (state.change.is_some() || state.sheet.is_none() || (!state.is_held && Instant::now() >= due))
        {
            let order = (state.change.take(), state.view.clone(), terminal.size()?.width.into());
            orders
                .send(order)
                .map_err(|_ended| io::Error::other("the thread that reads the mount has exited"))?;
            is_read = true;
        }
        terminal.draw(|frame| screen::draw(frame, &state, look, mount, seen.elapsed()))?;
        let is_soon = is_read && seen.elapsed() < 2 * PERIOD;
        if event::poll(if is_soon { POLL_WHILE_READ } else { POLL })? {
            match event::read()? {
                Event::Key(key) if key.kind == KeyEventKind::Press => match state.press(key) {
                    Step::Stay => {}
                    Step::Quit => return Ok(()),
                },
                Event::Resize(..) => due = Instant::now(),
                _ => {}
            }
        }
    }
}
