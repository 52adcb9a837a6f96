//! The supervisor's restart policy, as a state machine without I/O. It receives events and the current time,
//! and returns actions.

use std::fmt;
use std::time::{Duration, Instant};

/// The exit code for a handover. The daemon uses it when it exits without unmounting, so that the next daemon
/// can take over the mount.
pub const HANDED_OVER: u8 = 75;

/// Number of consecutive failed starts after which the supervisor gives up.
const FAILED_MAX: u32 = 5;
/// The delay after the first failed start. It doubles with each further failure.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// How long the supervisor keeps trying to get a daemon running before it gives up. Programs that use the
/// mount are blocked during this time.
const DOWNTIME_MAX: Duration = Duration::from_secs(120);
/// How long an upgraded binary may take to start before the supervisor rolls back.
const TRIAL_MAX: Duration = Duration::from_secs(40);
/// How long a daemon may take to flush and exit for an upgrade before it is killed.
const HAND_OVER_MAX: Duration = Duration::from_secs(30);

/// How a daemon ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DaemonExit {
    Code(u8),
    Signal(u8),
    /// The binary could not be executed.
    SpawnFailed,
}

impl DaemonExit {
    /// Returns the corresponding exit code. As in a shell, a signal maps to 128 plus its number.
    fn code(self) -> u8 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => signal.saturating_add(128),
            Self::SpawnFailed => 1,
        }
    }
}

impl fmt::Display for DaemonExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exited with code {code}"),
            Self::Signal(signal) => write!(f, "was killed by signal {signal}"),
            Self::SpawnFailed => f.write_str("could not be started"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SupervisorEvent {
    /// The daemon reported that it has finished starting.
    Ready,
    Exited(DaemonExit),
    /// The supervisor received SIGTERM or SIGINT, which asks it to stop the daemon.
    Stop,
    /// The supervisor received SIGHUP, which asks it to upgrade the daemon.
    Upgrade,
    /// A timer tick. It has an effect only once [`RestartPolicy::deadline`] has passed.
    Tick,
}

/// Which binary to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BinaryChoice {
    Same,
    /// The new binary of an upgrade. Its path is read from the upgrade file.
    New,
    /// The binary that ran before the upgrade.
    Previous,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SignalDaemon {
    Stop,
    HandOver,
    Kill,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SupervisorAction {
    /// Log a message about the daemon.
    Log(String),
    Start(BinaryChoice),
    SignalDaemon(SignalDaemon),
    /// Release the mount and exit with this code.
    Exit(u8),
}

fn log_line(line: impl Into<String>) -> SupervisorAction {
    SupervisorAction::Log(line.into())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DaemonPhase {
    /// The daemon is starting. It is killed if it is not ready by the deadline.
    Starting {
        until: Option<Instant>,
    },
    /// The daemon was killed for starting too slowly, and has not exited yet.
    Killed,
    Serving,
    /// The daemon was asked to exit, so that a new daemon can take over the mount. It is killed if it is
    /// still running at the deadline.
    HandingOver {
        until: Option<Instant>,
    },
    /// The supervisor is waiting before it retries a failed start.
    BackingOff {
        until: Instant,
    },
}

#[derive(Debug)]
pub(super) struct RestartPolicy {
    phase: DaemonPhase,
    /// When the current outage began. An outage lasts until a daemon serves the mount again.
    down_since: Instant,
    failed: u32,
    /// Whether the new binary of an upgrade is starting for the first time. If that start fails, the
    /// supervisor goes back to the previous binary.
    on_trial: bool,
    /// Whether a shutdown was requested.
    ///
    /// A shutdown needs a running daemon, because only a daemon can flush the buffered writes and unmount. If
    /// the mount exists but the daemon is down, the supervisor therefore starts a daemon first. The usual
    /// limits on startup time and retries apply.
    stop: bool,
    /// Whether an upgrade was requested while no daemon was serving. The upgrade begins once a daemon is
    /// ready.
    upgrade: bool,
}

impl RestartPolicy {
    /// Returns the initial state, in which the first daemon is starting. This start has no time limit,
    /// because no program is blocked on the mount yet.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            phase: DaemonPhase::Starting { until: None },
            down_since: now,
            failed: 0,
            on_trial: false,
            stop: false,
            upgrade: false,
        }
    }

    /// Returns when the caller must next deliver [`SupervisorEvent::Tick`].
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.phase {
            DaemonPhase::Starting { until } | DaemonPhase::HandingOver { until } => until,
            DaemonPhase::BackingOff { until } => Some(until),
            DaemonPhase::Killed | DaemonPhase::Serving => None,
        }
    }

    /// Handles an event, and returns the actions to perform in order. `holds_mount` says whether the supervisor
    /// holds a mount's descriptors.
    pub(super) fn decide(
        &mut self,
        now: Instant,
        holds_mount: bool,
        event: SupervisorEvent,
    ) -> Vec<SupervisorAction> {
        match event {
            SupervisorEvent::Ready => self.on_ready(now, holds_mount),
            SupervisorEvent::Exited(how) => self.on_exit(now, holds_mount, how),
            SupervisorEvent::Stop => self.stop(holds_mount),
            SupervisorEvent::Upgrade => self.upgrade(now, holds_mount),
            SupervisorEvent::Tick => self.on_tick(now),
        }
    }

    fn on_ready(&mut self, now: Instant, holds_mount: bool) -> Vec<SupervisorAction> {
        if matches!(self.phase, DaemonPhase::HandingOver { .. }) {
            self.phase = DaemonPhase::Serving;
            return vec![log_line("cancelled the handover and is serving")];
        }
        let mut actions = Vec::new();
        if !matches!(self.phase, DaemonPhase::Starting { .. }) {
            return actions;
        }
        (self.phase, self.failed) = (DaemonPhase::Serving, 0);
        if std::mem::take(&mut self.on_trial) {
            actions.push(log_line("runs the new version and is serving"));
        }
        if self.stop {
            actions.push(SupervisorAction::SignalDaemon(SignalDaemon::Stop));
        } else if std::mem::take(&mut self.upgrade) {
            actions.extend(self.upgrade(now, holds_mount));
        }
        actions
    }

    fn on_exit(&mut self, now: Instant, holds_mount: bool, how: DaemonExit) -> Vec<SupervisorAction> {
        let served = matches!(self.phase, DaemonPhase::Serving | DaemonPhase::HandingOver { .. });
        if how == DaemonExit::Code(0) {
            return vec![SupervisorAction::Exit(0)];
        }
        if served {
            self.down_since = now;
        }
        match (self.phase, how) {
            (DaemonPhase::HandingOver { .. }, _) if holds_mount => {
                // If a shutdown is pending, skip the upgrade and use the binary that is known to work.
                self.on_trial = !self.stop;
                let program = if self.on_trial { BinaryChoice::New } else { BinaryChoice::Same };
                self.start(now, true, program, format!("{how}; starting its successor"))
            }
            (_, DaemonExit::Code(HANDED_OVER)) if served => {
                self.start(now, holds_mount, BinaryChoice::Same, format!("{how}; starting its successor"))
            }
            _ if !holds_mount => {
                vec![
                    log_line(format!("{how}; there is no mount to keep alive")),
                    SupervisorAction::Exit(how.code()),
                ]
            }
            // The daemon was asked to stop, and exited with an error. Exit with the same code instead of
            // restarting it.
            (DaemonPhase::Serving, DaemonExit::Code(code)) if self.stop => vec![SupervisorAction::Exit(code)],
            _ if served => self.start(now, true, BinaryChoice::Same, format!("{how}; restarting it")),
            _ => self.failed_start(now, how),
        }
    }

    fn failed_start(&mut self, now: Instant, how: DaemonExit) -> Vec<SupervisorAction> {
        if std::mem::take(&mut self.on_trial) {
            // Reset the outage timer and the failure count before rolling back. The previous binary then gets
            // the full time to start, no matter how long the failed upgrade took.
            (self.down_since, self.failed) = (now, 0);
            let line = format!("{how} during startup; rolling back to the previous version");
            return self.start(now, true, BinaryChoice::Previous, line);
        }
        self.failed += 1;
        let silent = now.saturating_duration_since(self.down_since);
        if self.failed >= FAILED_MAX || silent >= DOWNTIME_MAX {
            let (failed, silent) = (self.failed, silent.as_secs());
            let line = format!(
                "{how} during startup; giving up after {failed} starts in {silent} s: the mount \
                 stops, and writes that were not synced are lost"
            );
            return vec![log_line(line), SupervisorAction::Exit(1)];
        }
        let pause = RESTART_DELAY * 2_u32.pow(self.failed - 1);
        self.phase = DaemonPhase::BackingOff { until: now + pause };
        vec![log_line(format!("{how} during startup; restarting it in {} ms", pause.as_millis()))]
    }

    fn start(
        &mut self,
        now: Instant,
        holds_mount: bool,
        program: BinaryChoice,
        line: String,
    ) -> Vec<SupervisorAction> {
        self.enter_starting(now, holds_mount);
        vec![log_line(line), SupervisorAction::Start(program)]
    }

    fn enter_starting(&mut self, now: Instant, holds_mount: bool) {
        let last = self.down_since + DOWNTIME_MAX;
        let until = if self.on_trial { now + TRIAL_MAX } else { last };
        self.phase = DaemonPhase::Starting { until: holds_mount.then_some(until) };
    }

    fn stop(&mut self, holds_mount: bool) -> Vec<SupervisorAction> {
        self.stop = true;
        if let DaemonPhase::HandingOver { until } = &mut self.phase {
            // A stop was requested during a handover, so cancel the handover's deadline. The daemon may now
            // do a full shutdown instead, and that can take longer than a handover.
            *until = None;
        }
        match self.phase {
            DaemonPhase::Serving | DaemonPhase::HandingOver { .. } => {
                vec![SupervisorAction::SignalDaemon(SignalDaemon::Stop)]
            }
            // The supervisor holds no mount yet, so it can stop the daemon without waiting for its startup to
            // finish.
            DaemonPhase::Starting { .. } if !holds_mount => {
                vec![SupervisorAction::SignalDaemon(SignalDaemon::Stop)]
            }
            DaemonPhase::Starting { .. } | DaemonPhase::BackingOff { .. } | DaemonPhase::Killed => {
                vec![log_line("will be stopped as soon as it has started")]
            }
        }
    }

    fn upgrade(&mut self, now: Instant, holds_mount: bool) -> Vec<SupervisorAction> {
        match self.phase {
            _ if self.stop => Vec::new(),
            DaemonPhase::HandingOver { .. } => Vec::new(),
            DaemonPhase::Serving if holds_mount => {
                self.phase = DaemonPhase::HandingOver { until: Some(now + HAND_OVER_MAX) };
                vec![SupervisorAction::SignalDaemon(SignalDaemon::HandOver)]
            }
            DaemonPhase::Serving => {
                vec![log_line("cannot be replaced, because the supervisor does not hold its mount")]
            }
            DaemonPhase::Starting { .. } | DaemonPhase::Killed | DaemonPhase::BackingOff { .. } => {
                self.upgrade = true;
                vec![log_line("will be replaced as soon as it has started")]
            }
        }
    }

    fn on_tick(&mut self, now: Instant) -> Vec<SupervisorAction> {
        if self.deadline().is_none_or(|until| now < until) {
            return Vec::new();
        }
        let line = match self.phase {
            DaemonPhase::BackingOff { .. } => {
                self.enter_starting(now, true);
                return vec![SupervisorAction::Start(BinaryChoice::Same)];
            }
            DaemonPhase::HandingOver { .. } => {
                self.phase = DaemonPhase::HandingOver { until: None };
                format!("did not hand over the mount within {} s; killing it", HAND_OVER_MAX.as_secs())
            }
            DaemonPhase::Starting { .. } | DaemonPhase::Killed | DaemonPhase::Serving => {
                self.phase = DaemonPhase::Killed;
                "did not finish starting in time; killing it".to_owned()
            }
        };
        vec![log_line(line), SupervisorAction::SignalDaemon(SignalDaemon::Kill)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CRASH: SupervisorEvent = SupervisorEvent::Exited(DaemonExit::Signal(9));

    /// The policy under test, a simulated clock, and whether the supervisor holds a mount.
    struct Run {
        plan: RestartPolicy,
        now: Instant,
        holds_mount: bool,
    }

    impl Run {
        fn starting() -> Self {
            let now = Instant::now();
            Self { plan: RestartPolicy::new(now), now, holds_mount: false }
        }

        fn serving() -> Self {
            let mut run = Self::starting();
            run.holds_mount = true;
            assert_eq!(run.on(SupervisorEvent::Ready), []);
            run
        }

        /// Delivers an event, and returns the resulting actions except log messages.
        fn on(&mut self, event: SupervisorEvent) -> Vec<SupervisorAction> {
            let actions = self.plan.decide(self.now, self.holds_mount, event);
            actions.into_iter().filter(|act| !matches!(act, SupervisorAction::Log(_))).collect()
        }

        /// Advances the clock to the next deadline. Returns the elapsed time and the resulting actions.
        fn later(&mut self) -> (Duration, Vec<SupervisorAction>) {
            let until = self.plan.deadline().expect("a deadline");
            let waited = until - self.now;
            self.now = until;
            (waited, self.on(SupervisorEvent::Tick))
        }
    }

    #[test]
    fn clean_exit_stops_supervisor() {
        for mut run in [Run::starting(), Run::serving()] {
            assert_eq!(run.on(SupervisorEvent::Exited(DaemonExit::Code(0))), [SupervisorAction::Exit(0)]);
        }
    }

    #[test]
    fn exit_code_is_propagated_without_mount() {
        for (how, code) in
            [(DaemonExit::Signal(9), 137), (DaemonExit::Code(3), 3), (DaemonExit::SpawnFailed, 1)]
        {
            assert_eq!(Run::starting().on(SupervisorEvent::Exited(how)), [SupervisorAction::Exit(code)]);
            let mut run = Run::serving();
            run.holds_mount = false;
            assert_eq!(run.on(SupervisorEvent::Exited(how)), [SupervisorAction::Exit(code)]);
        }
    }

    #[test]
    fn first_start_has_no_deadline() {
        assert_eq!(Run::starting().plan.deadline(), None);
    }

    #[test]
    fn every_crash_causes_restart() {
        let mut run = Run::serving();
        for how in [
            DaemonExit::Signal(9),
            DaemonExit::Signal(11),
            DaemonExit::Code(101),
            DaemonExit::Code(1),
            DaemonExit::Code(HANDED_OVER),
        ]
        .repeat(3)
        {
            assert_eq!(
                run.on(SupervisorEvent::Exited(how)),
                [SupervisorAction::Start(BinaryChoice::Same)],
                "{how}"
            );
            assert_eq!(run.on(SupervisorEvent::Ready), []);
        }
    }

    #[test]
    fn failed_starts_back_off_then_give_up() {
        let mut run = Run::serving();
        assert_eq!(run.on(CRASH), [SupervisorAction::Start(BinaryChoice::Same)]);
        for millis in [100, 200, 400, 800] {
            assert_eq!(run.on(SupervisorEvent::Exited(DaemonExit::Code(HANDED_OVER))), []);
            assert_eq!(
                run.later(),
                (Duration::from_millis(millis), vec![SupervisorAction::Start(BinaryChoice::Same)])
            );
        }
        assert_eq!(run.on(CRASH), [SupervisorAction::Exit(1)]);
    }

    #[test]
    fn successful_start_resets_failure_count() {
        let mut run = Run::serving();
        for _ in 0..3 {
            run.on(CRASH);
            for _ in 0..FAILED_MAX - 1 {
                assert_eq!(run.on(CRASH), []);
                run.later();
            }
            assert_eq!(run.on(SupervisorEvent::Ready), []);
        }
    }

    #[test]
    fn hung_start_is_killed_and_abandoned() {
        let mut run = Run::serving();
        run.on(CRASH);
        run.on(CRASH);
        let (pause, _) = run.later();
        assert_eq!(
            run.later(),
            (DOWNTIME_MAX - pause, vec![SupervisorAction::SignalDaemon(SignalDaemon::Kill)])
        );
        assert_eq!(run.on(SupervisorEvent::Ready), [], "too late");
        assert_eq!((run.plan.deadline(), run.on(CRASH)), (None, vec![SupervisorAction::Exit(1)]));
    }

    #[test]
    fn stop_is_forwarded_and_exit_code_propagated() {
        for (end, act) in [
            (DaemonExit::Code(0), SupervisorAction::Exit(0)),
            (DaemonExit::Code(1), SupervisorAction::Exit(1)),
        ] {
            let mut run = Run::serving();
            assert_eq!(run.on(SupervisorEvent::Stop), [SupervisorAction::SignalDaemon(SignalDaemon::Stop)]);
            assert_eq!(run.on(SupervisorEvent::Upgrade), []);
            assert_eq!(run.on(SupervisorEvent::Exited(end)), [act]);
        }
        let mut first = Run::starting();
        assert_eq!(first.on(SupervisorEvent::Stop), [SupervisorAction::SignalDaemon(SignalDaemon::Stop)]);
        assert_eq!(first.on(SupervisorEvent::Exited(DaemonExit::Signal(15))), [SupervisorAction::Exit(143)]);
    }

    #[test]
    fn stop_during_restart_waits_up_to_start_timeout() {
        let mut run = Run::serving();
        run.on(CRASH);
        assert_eq!(run.on(SupervisorEvent::Stop), []);
        assert_eq!(run.on(SupervisorEvent::Ready), [SupervisorAction::SignalDaemon(SignalDaemon::Stop)]);
        assert_eq!(
            run.on(CRASH),
            [SupervisorAction::Start(BinaryChoice::Same)],
            "buffered writes must survive"
        );
        assert_eq!(run.later(), (DOWNTIME_MAX, vec![SupervisorAction::SignalDaemon(SignalDaemon::Kill)]));
        assert_eq!(run.on(CRASH), [SupervisorAction::Exit(1)]);
    }

    #[test]
    fn an_upgrade_hands_over_to_the_new_program() {
        let mut run = Run::serving();
        for end in [DaemonExit::Code(HANDED_OVER), DaemonExit::Signal(11)] {
            assert_eq!(
                run.on(SupervisorEvent::Upgrade),
                [SupervisorAction::SignalDaemon(SignalDaemon::HandOver)]
            );
            assert_eq!(run.on(SupervisorEvent::Upgrade), [], "once");
            assert_eq!(run.on(SupervisorEvent::Exited(end)), [SupervisorAction::Start(BinaryChoice::New)]);
            assert_eq!(run.on(SupervisorEvent::Ready), []);
        }
        assert_eq!(run.on(CRASH), [SupervisorAction::Start(BinaryChoice::Same)]);
    }

    #[test]
    fn handover_timeout_kills_daemon() {
        let mut run = Run::serving();
        run.on(SupervisorEvent::Upgrade);
        assert_eq!(run.later(), (HAND_OVER_MAX, vec![SupervisorAction::SignalDaemon(SignalDaemon::Kill)]));
        assert_eq!(run.plan.deadline(), None);
        assert_eq!(run.on(CRASH), [SupervisorAction::Start(BinaryChoice::New)]);
    }

    #[test]
    fn cancelled_handover_keeps_the_daemon_and_its_binary() {
        let mut run = Run::serving();
        run.on(SupervisorEvent::Upgrade);
        assert_eq!(run.on(SupervisorEvent::Ready), []);
        assert_eq!(run.plan.deadline(), None);
        assert_eq!(run.on(CRASH), [SupervisorAction::Start(BinaryChoice::Same)]);
    }

    #[test]
    fn failed_upgrade_rolls_back() {
        for hangs in [false, true] {
            let mut run = Run::serving();
            run.on(SupervisorEvent::Upgrade);
            run.on(SupervisorEvent::Exited(DaemonExit::Code(HANDED_OVER)));
            if hangs {
                assert_eq!(
                    run.later(),
                    (TRIAL_MAX, vec![SupervisorAction::SignalDaemon(SignalDaemon::Kill)])
                );
            }
            assert_eq!(run.on(CRASH), [SupervisorAction::Start(BinaryChoice::Previous)]);
            for _ in 0..FAILED_MAX - 1 {
                assert_eq!(run.on(SupervisorEvent::Exited(DaemonExit::SpawnFailed)), []);
                assert_eq!(run.later().1, [SupervisorAction::Start(BinaryChoice::Same)]);
            }
            assert_eq!(run.on(SupervisorEvent::Ready), []);
        }
    }

    #[test]
    fn an_upgrade_needs_a_mount_and_waits_for_a_daemon_that_serves() {
        let mut run = Run::serving();
        run.holds_mount = false;
        assert_eq!(run.on(SupervisorEvent::Upgrade), []);
        assert_eq!(run.plan.deadline(), None);
        run.holds_mount = true;
        run.on(CRASH);
        assert_eq!(run.on(SupervisorEvent::Upgrade), []);
        assert_eq!(run.on(SupervisorEvent::Ready), [SupervisorAction::SignalDaemon(SignalDaemon::HandOver)]);
    }

    #[test]
    fn stop_during_handover_stops_successor() {
        let mut run = Run::serving();
        run.on(SupervisorEvent::Upgrade);
        assert_eq!(run.on(SupervisorEvent::Stop), [SupervisorAction::SignalDaemon(SignalDaemon::Stop)]);
        assert_eq!(run.plan.deadline(), None);
        assert_eq!(
            run.on(SupervisorEvent::Exited(DaemonExit::Code(HANDED_OVER))),
            [SupervisorAction::Start(BinaryChoice::Same)]
        );
        assert_eq!(run.on(SupervisorEvent::Ready), [SupervisorAction::SignalDaemon(SignalDaemon::Stop)]);
        assert_eq!(run.on(SupervisorEvent::Exited(DaemonExit::Code(0))), [SupervisorAction::Exit(0)]);
    }
}
