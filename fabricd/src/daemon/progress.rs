//! Periodically logs the step that a slow startup or shutdown is waiting for, so that an administrator can
//! see where it is stuck.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The interval between progress messages.
const PERIOD: Duration = Duration::from_secs(10);

/// Logs the progress of a startup or shutdown until it is dropped.
#[derive(Debug)]
pub(crate) struct ProgressLogger {
    stages: Option<Sender<String>>,
    thread: Option<JoinHandle<()>>,
}

impl ProgressLogger {
    /// Starts logging an operation's progress. The argument is the operation's name in the log. If the
    /// logging thread cannot be started, the operation proceeds without progress messages.
    pub(crate) fn start(what: &'static str) -> Self {
        Self::watch(what, PERIOD, |line| kos_types::log!("fabricd: {line}"))
    }

    fn watch(what: &'static str, period: Duration, log: impl Fn(&str) + Send + 'static) -> Self {
        let (stages, next) = mpsc::channel();
        let run = move || {
            let (mut stage, mut since) = ("its first step".to_owned(), Instant::now());
            loop {
                match next.recv_timeout(period) {
                    Ok(now) => (stage, since) = (now, Instant::now()),
                    Err(RecvTimeoutError::Timeout) => {
                        log(&format!(
                            "the {what} waits for {stage} ({} s so far)",
                            since.elapsed().as_secs()
                        ));
                    }
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        };
        let thread = thread::Builder::new().name("waits".into()).spawn(run);
        let thread = thread
            .inspect_err(|e| kos_types::log!("fabricd: cannot start the progress thread for the {what}: {e}"))
            .ok();
        Self { stages: Some(stages), thread }
    }

    /// Records which step the operation is now waiting for. Later progress messages show this step.
    pub(crate) fn waits_for(&self, stage: impl Into<String>) {
        if let Some(stages) = &self.stages {
            // The send fails only if the progress thread could not be started.
            let _ = stages.send(stage.into());
        }
    }
}

impl Drop for ProgressLogger {
    fn drop(&mut self) {
        drop(self.stages.take());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            kos_types::log!("fabricd: the progress thread panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_stage_is_logged() {
        let (sender, logged) = mpsc::channel();
        let log = move |line: &str| sender.send(line.to_owned()).expect("the test listens");
        let ending = ProgressLogger::watch("end", Duration::from_millis(5), log);
        ending.waits_for("a");
        let await_line = |stage| {
            let begun = Instant::now();
            while !logged.recv_timeout(Duration::from_secs(60)).expect("a line").contains(stage) {
                assert!(begun.elapsed() < Duration::from_secs(60), "{stage}");
            }
        };
        await_line("waits for a (");
        ending.waits_for("b");
        await_line("waits for b (");
        drop(ending);
        assert!(logged.try_iter().count() < 1000, "it has ended");
    }
}
