//! Periodically logs the step that a slow startup or shutdown is waiting for, so that an administrator can
//! see where it is stuck.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The interval between progress messages.
const PERIOD: Duration = Duration::from_secs(10);

/// Logs the progress of a startup or shutdown until it is dropped.
#[derive(Debug)]
pub(crate) struct Progress {
    stages: Option<Sender<String>>,
    thread: Option<JoinHandle<()>>,
}

impl Progress {
    /// Starts logging the progress of the operation named `what`. If the thread cannot be started, the
    /// operation proceeds without progress messages.
    pub(crate) fn begin(what: &'static str) -> Self {
        Self::watch(what, PERIOD, |line| kos_types::log!("fabricd: {line}"))
    }

    fn watch(what: &'static str, period: Duration, say: impl Fn(&str) + Send + 'static) -> Self {
        let (stages, next) = mpsc::channel();
        let run = move || {
            let (mut stage, mut since) = ("its first step".to_owned(), Instant::now());
            loop {
                match next.recv_timeout(period) {
                    Ok(now) => (stage, since) = (now, Instant::now()),
                    Err(RecvTimeoutError::Timeout) => {
                        say(&format!(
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

    /// Sets the step that progress messages name from now on.
    pub(crate) fn waits_for(&self, stage: impl Into<String>) {
        if let Some(stages) = &self.stages {
            // The send fails only if the progress thread could not be started.
            let _ = stages.send(stage.into());
        }
    }
}

impl Drop for Progress {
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
    fn what_takes_long_is_named() {
        let (says, said) = mpsc::channel();
        let say = move |line: &str| says.send(line.to_owned()).expect("the test listens");
        let ending = Progress::watch("end", Duration::from_millis(5), say);
        ending.waits_for("a");
        let heard = |stage| {
            let begun = Instant::now();
            while !said.recv_timeout(Duration::from_secs(60)).expect("a line").contains(stage) {
                assert!(begun.elapsed() < Duration::from_secs(60), "{stage}");
            }
        };
        heard("waits for a (");
        ending.waits_for("b");
        heard("waits for b (");
        drop(ending);
        assert!(said.try_iter().count() < 1000, "it has ended");
    }
}
