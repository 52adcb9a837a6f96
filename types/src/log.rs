//! The daemon's log, which is its standard error. Each line starts with the time in UTC and a level.

mod rotation;

use std::fmt;
use std::io::{self, Write as _};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Sender, SyncSender};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use crate::utc;

/// The maximum number of queued log lines. Further lines are dropped and counted.
const QUEUED_LINES_MAX: usize = 1024;

/// The queue of the writer thread, once that thread has been started.
static WRITER: OnceLock<SyncSender<LogItem>> = OnceLock::new();
/// Lines that were dropped since the last one was written.
static DROPPED: AtomicU64 = AtomicU64::new(0);

enum LogItem {
    Line(String),
    /// A flush marker. The writer signals the channel after it has written all earlier lines.
    Flush(Sender<()>),
}

/// How much attention a log line needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogLevel {
    /// Normal operation.
    Info,
    /// Something failed, and the process retries or works around it.
    Warn,
    /// Data was lost, or the process cannot continue.
    Error,
}

/// Logs a warning, formatted as by `format!`. Use this instead of `eprintln!`. That macro panics when it
/// cannot write, so a full log disk would stop the daemon.
#[macro_export]
macro_rules! log {
    ($($part:tt)*) => { $crate::log_at($crate::LogLevel::Warn, format_args!($($part)*)) };
}

/// Like [`log!`], at the level [`LogLevel::Info`].
#[macro_export]
macro_rules! log_info {
    ($($part:tt)*) => { $crate::log_at($crate::LogLevel::Info, format_args!($($part)*)) };
}

/// Like [`log!`], at the level [`LogLevel::Error`].
#[macro_export]
macro_rules! log_error {
    ($($part:tt)*) => { $crate::log_at($crate::LogLevel::Error, format_args!($($part)*)) };
}

/// Logs a message with the current time and a level.
pub fn log_at(level: LogLevel, message: fmt::Arguments<'_>) {
    send(stamped(now(), level, &message.to_string()));
}

/// Prints a line to standard error without a time or a level. Use this for the messages of interactive
/// commands.
pub fn log_line(line: fmt::Arguments<'_>) {
    send(format!("{line}\n"));
}

fn now() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Prefixes every line of `message` with the time and level. Filtering the log by time or level then finds
/// all lines of the message.
fn stamped(since_epoch: Duration, level: LogLevel, message: &str) -> String {
    let level = match level {
        LogLevel::Info => "INFO",
        LogLevel::Warn => "WARN",
        LogLevel::Error => "ERROR",
    };
    let (time, millis) = (utc(since_epoch.as_secs().cast_signed()), since_epoch.subsec_millis());
    let prefix = format!("{time}.{millis:03}Z {level} ");
    message.trim_end_matches('\n').split('\n').flat_map(|line| [&prefix, line, "\n"]).collect()
}

/// Writes `text` to the log, through the writer thread if that thread is running. A single write is used, so
/// that the lines of several threads do not mix.
fn send(text: String) {
    let text = crate::printable_lines(&text).into_owned();
    let Some(writer) = WRITER.get() else { return write(&text) };
    // If the queue is full, drop the line and count it. This happens only if the log's disk is stalled.
    if writer.try_send(LogItem::Line(text)).is_err() {
        DROPPED.fetch_add(1, Ordering::Relaxed);
    }
}

fn write(line: &str) {
    let problem = rotation::rotate_stderr_if_full().err();
    let problem = problem.map(|e| stamped(now(), LogLevel::Warn, &format!("log: cannot rotate: {e}")));
    // A failure to write the log cannot be reported anywhere.
    let _ = io::stderr().write_all((problem.unwrap_or_default() + line).as_bytes());
}

fn report_dropped() {
    let count = DROPPED.swap(0, Ordering::Relaxed);
    if count > 0 {
        let message = format!("log: {count} lines were dropped because the log's disk was too slow");
        write(&stamped(now(), LogLevel::Warn, &message));
    }
}

/// Starts a background thread that writes the log, so that callers never block on the log's disk. Call
/// [`flush_log`] before the process exits.
pub fn start_log_thread() {
    let (writer, items) = mpsc::sync_channel(QUEUED_LINES_MAX);
    let run = move || {
        for item in items {
            report_dropped();
            match item {
                LogItem::Line(line) => write(&line),
                // Ignore a send error, because `flush_log` may already have stopped waiting.
                LogItem::Flush(done) => drop(done.send(())),
            }
        }
    };
    match thread::Builder::new().name("log".into()).spawn(run) {
        Ok(_) => drop(WRITER.set(writer)),
        Err(e) => crate::log!("log: cannot start the writer thread: {e}; each thread writes its own lines"),
    }
}

/// Waits up to one second for all queued lines to be written.
pub fn flush_log() {
    let Some(writer) = WRITER.get() else { return };
    let (done, written) = mpsc::channel();
    if writer.try_send(LogItem::Flush(done)).is_ok() {
        // A timeout cannot be reported, because the log itself is stalled.
        let _ = written.recv_timeout(Duration::from_secs(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_of_a_message_has_the_time_and_the_level() {
        let time = Duration::from_millis(951_782_400_007);
        assert_eq!(stamped(time, LogLevel::Info, "started"), "2000-02-29T00:00:00.007Z INFO started\n");
        assert_eq!(
            stamped(time, LogLevel::Error, "one\ntwo\n"),
            "2000-02-29T00:00:00.007Z ERROR one\n2000-02-29T00:00:00.007Z ERROR two\n"
        );
    }
}
