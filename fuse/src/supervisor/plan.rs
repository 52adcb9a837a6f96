//! The supervisor's restart policy, as a state machine without I/O. It receives events and the current time,
//! and returns actions.

use std::fmt;
use std::time::{Duration, Instant};

/// The exit code of a daemon that has left its mount for a successor to take over.
pub const HANDED_OVER: u8 = 75;

/// Number of consecutive failed starts after which the supervisor gives up.
const FAILED_MAX: u32 = 5;
/// The delay after the first failed start. It doubles with each further failure.
const PAUSE: Duration = Duration::from_millis(100);
/// How long programs may be blocked without a serving daemon before the supervisor gives up.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// How long an upgraded binary may take to start before the supervisor rolls back.
const TRIAL_MAX: Duration = Duration::from_secs(40);
/// How long a daemon may take to flush and exit for an upgrade before it is killed.
const HAND_OVER_MAX: Duration = Duration::from_secs(30);

/// How a daemon ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum How {
    Code(u8),
    Signal(u8),
    /// The binary could not be executed.
    Unstarted,
}

impl How {
    /// Returns the corresponding exit code. As in a shell, a signal maps to 128 plus its number.
    fn code(self) -> u8 {
        match self {
            Self::Code(code) => code,
            Self::Signal(signal) => signal.saturating_add(128),
            Self::Unstarted => 1,
        }
    }
}

impl fmt::Display for How {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exited with code {code}"),
            Self::Signal(signal) => write!(f, "was killed by signal {signal}"),
            Self::Unstarted => f.write_str("could not be started"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// The daemon reported that it has finished starting.
    Serves,
    Ended(How),
    /// SIGTERM or SIGINT.
    Stop,
    /// SIGHUP.
    Upgrade,
    /// A timer tick. It has an effect only once [`Plan::deadline`] has passed.
    Time,
}

/// Which binary to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    Same,
    /// The binary that the upgrade file names.
    New,
    /// The binary that ran before the upgrade.
    Previous,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tell {
    Stop,
    HandOver,
    Kill,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Act {
    /// Log a message about the daemon.
    Say(String),
    Start(Program),
    Tell(Tell),
    /// Release the mount and exit with this code.
    Exit(u8),
}

fn say(line: impl Into<String>) -> Act {
    Act::Say(line.into())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The daemon is starting, and is killed if it is not ready by `until`.
    Starting {
        until: Option<Instant>,
    },
    /// The daemon was killed for starting too slowly, and has not exited yet.
    Killed,
    Serving,
    /// The daemon was asked to hand over, and is killed if it has not exited by `until`.
    HandingOver {
        until: Option<Instant>,
    },
    /// The supervisor is waiting before it retries a failed start.
    Pausing {
        until: Instant,
    },
}

#[derive(Debug)]
pub(super) struct Plan {
    phase: Phase,
    /// When the current period without a serving daemon began.
    silent_since: Instant,
    failed: u32,
    /// Whether an upgraded binary is starting for the first time, so that a failure causes a rollback.
    on_trial: bool,
    /// Whether a shutdown was requested. If the supervisor holds a mount, a daemon must first start and
    /// unmount it, so that no buffered write is lost. The usual limits on starts apply.
    stop: bool,
    /// An upgrade was asked for while no daemon could hand over.
    upgrade: bool,
}

impl Plan {
    /// Returns the state for the first start, which has no time limit because no program is blocked on the
    /// mount yet.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            phase: Phase::Starting { until: None },
            silent_since: now,
            failed: 0,
            on_trial: false,
            stop: false,
            upgrade: false,
        }
    }

    /// Returns when the caller must next deliver [`Event::Time`].
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Starting { until } | Phase::HandingOver { until } => until,
            Phase::Pausing { until } => Some(until),
            Phase::Killed | Phase::Serving => None,
        }
    }

    /// Handles an event, and returns the actions to perform in order. `keeps` says whether the supervisor
    /// holds a mount's descriptors.
    pub(super) fn decide(&mut self, now: Instant, keeps: bool, event: Event) -> Vec<Act> {
        match event {
            Event::Serves => self.serves(now, keeps),
            Event::Ended(how) => self.ended(now, keeps, how),
            Event::Stop => self.stop(keeps),
            Event::Upgrade => self.upgrade(now, keeps),
            Event::Time => self.time(now),
        }
    }

    fn serves(&mut self, now: Instant, keeps: bool) -> Vec<Act> {
        let mut acts = Vec::new();
        if !matches!(self.phase, Phase::Starting { .. }) {
            return acts;
        }
        (self.phase, self.failed) = (Phase::Serving, 0);
        if std::mem::take(&mut self.on_trial) {
            acts.push(say("runs the new version and is serving"));
        }
        if self.stop {
            acts.push(Act::Tell(Tell::Stop));
        } else if std::mem::take(&mut self.upgrade) {
            acts.extend(self.upgrade(now, keeps));
        }
        acts
    }

    fn ended(&mut self, now: Instant, keeps: bool, how: How) -> Vec<Act> {
        let served = matches!(self.phase, Phase::Serving | Phase::HandingOver { .. });
        if how == How::Code(0) {
            return vec![Act::Exit(0)];
        }
        if served {
            self.silent_since = now;
        }
        match (self.phase, how) {
            (Phase::HandingOver { .. }, _) if keeps => {
                // If a shutdown is pending, skip the upgrade and use the binary that is known to work.
                self.on_trial = !self.stop;
                let program = if self.on_trial { Program::New } else { Program::Same };
                self.start(now, true, program, format!("{how}; starting its successor"))
            }
            (_, How::Code(HANDED_OVER)) if served => {
                self.start(now, keeps, Program::Same, format!("{how}; starting its successor"))
            }
            _ if !keeps => {
                vec![say(format!("{how}; there is no mount to keep alive")), Act::Exit(how.code())]
            }
            // The daemon completed the requested shutdown, although with an error.
            (Phase::Serving, How::Code(code)) if self.stop => vec![Act::Exit(code)],
            _ if served => self.start(now, true, Program::Same, format!("{how}; restarting it")),
            _ => self.failed_start(now, how),
        }
    }

    fn failed_start(&mut self, now: Instant, how: How) -> Vec<Act> {
        if std::mem::take(&mut self.on_trial) {
            // Give the previous binary the full time limit, however long the new one took.
            (self.silent_since, self.failed) = (now, 0);
            let line = format!("{how} during startup; rolling back to the previous version");
            return self.start(now, true, Program::Previous, line);
        }
        self.failed += 1;
        let silent = now.saturating_duration_since(self.silent_since);
        if self.failed >= FAILED_MAX || silent >= SILENCE_MAX {
            let (failed, silent) = (self.failed, silent.as_secs());
            let line = format!(
                "{how} during startup; giving up after {failed} starts in {silent} s: the mount \
                 stops, and writes that were not synced are lost"
            );
            return vec![say(line), Act::Exit(1)];
        }
        let pause = PAUSE * 2_u32.pow(self.failed - 1);
        self.phase = Phase::Pausing { until: now + pause };
        vec![say(format!("{how} during startup; restarting it in {} ms", pause.as_millis()))]
    }

    fn start(&mut self, now: Instant, keeps: bool, program: Program, line: String) -> Vec<Act> {
        self.begin(now, keeps);
        vec![say(line), Act::Start(program)]
    }

    fn begin(&mut self, now: Instant, keeps: bool) {
        let last = self.silent_since + SILENCE_MAX;
        let until = if self.on_trial { now + TRIAL_MAX } else { last };
        self.phase = Phase::Starting { until: keeps.then_some(until) };
    }

    fn stop(&mut self, keeps: bool) -> Vec<Act> {
        self.stop = true;
        if let Phase::HandingOver { until } = &mut self.phase {
            // Cancel the handover timeout. The daemon may see the stop signal first, and a shutdown can take
            // longer.
            *until = None;
        }
        match self.phase {
            Phase::Serving | Phase::HandingOver { .. } => vec![Act::Tell(Tell::Stop)],
            // There is no mount to preserve, so just forward the signal.
            Phase::Starting { .. } if !keeps => vec![Act::Tell(Tell::Stop)],
            Phase::Starting { .. } | Phase::Pausing { .. } | Phase::Killed => {
                vec![say("will be stopped as soon as it has started")]
            }
        }
    }

    fn upgrade(&mut self, now: Instant, keeps: bool) -> Vec<Act> {
        match self.phase {
            _ if self.stop => Vec::new(),
            Phase::HandingOver { .. } => Vec::new(),
            Phase::Serving if keeps => {
                self.phase = Phase::HandingOver { until: Some(now + HAND_OVER_MAX) };
                vec![Act::Tell(Tell::HandOver)]
            }
            Phase::Serving => vec![say("cannot be replaced, because the supervisor does not hold its mount")],
            Phase::Starting { .. } | Phase::Killed | Phase::Pausing { .. } => {
                self.upgrade = true;
                vec![say("will be replaced as soon as it has started")]
            }
        }
    }

    fn time(&mut self, now: Instant) -> Vec<Act> {
        if self.deadline().is_none_or(|until| now < until) {
            return Vec::new();
        }
        let line = match self.phase {
            Phase::Pausing { .. } => {
                self.begin(now, true);
                return vec![Act::Start(Program::Same)];
            }
            Phase::HandingOver { .. } => {
                self.phase = Phase::HandingOver { until: None };
                format!("did not hand over the mount within {} s; killing it", HAND_OVER_MAX.as_secs())
            }
            Phase::Starting { .. } | Phase::Killed | Phase::Serving => {
                self.phase = Phase::Killed;
                "did not finish starting in time; killing it".to_owned()
            }
        };
        vec![say(line), Act::Tell(Tell::Kill)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CRASH: Event = Event::Ended(How::Signal(9));

    /// The policy under test, a simulated clock, and whether the supervisor holds a mount.
    struct Run {
        plan: Plan,
        now: Instant,
        keeps: bool,
    }

    impl Run {
        fn starting() -> Self {
            let now = Instant::now();
            Self { plan: Plan::new(now), now, keeps: false }
        }

        fn serving() -> Self {
            let mut run = Self::starting();
            run.keeps = true;
            assert_eq!(run.on(Event::Serves), []);
            run
        }

        /// Delivers an event, and returns the resulting actions except log messages.
        fn on(&mut self, event: Event) -> Vec<Act> {
            let acts = self.plan.decide(self.now, self.keeps, event);
            acts.into_iter().filter(|act| !matches!(act, Act::Say(_))).collect()
        }

        /// Advances the clock to the next deadline. Returns the elapsed time and the resulting actions.
        fn later(&mut self) -> (Duration, Vec<Act>) {
            let until = self.plan.deadline().expect("a deadline");
            let waited = until - self.now;
            self.now = until;
            (waited, self.on(Event::Time))
        }
    }

    #[test]
    fn a_clean_end_ends_the_supervisor() {
        for mut run in [Run::starting(), Run::serving()] {
            assert_eq!(run.on(Event::Ended(How::Code(0))), [Act::Exit(0)]);
        }
    }

    #[test]
    fn without_a_mount_it_ends_as_the_daemon_did() {
        for (how, code) in [(How::Signal(9), 137), (How::Code(3), 3), (How::Unstarted, 1)] {
            assert_eq!(Run::starting().on(Event::Ended(how)), [Act::Exit(code)]);
            let mut run = Run::serving();
            run.keeps = false;
            assert_eq!(run.on(Event::Ended(how)), [Act::Exit(code)]);
        }
    }

    #[test]
    fn a_first_start_takes_as_long_as_it_likes() {
        assert_eq!(Run::starting().plan.deadline(), None);
    }

    #[test]
    fn a_crash_is_answered_by_a_start_again_and_again() {
        let mut run = Run::serving();
        for how in
            [How::Signal(9), How::Signal(11), How::Code(101), How::Code(1), How::Code(HANDED_OVER)].repeat(3)
        {
            assert_eq!(run.on(Event::Ended(how)), [Act::Start(Program::Same)], "{how}");
            assert_eq!(run.on(Event::Serves), []);
        }
    }

    #[test]
    fn starts_that_fail_are_further_and_further_apart_and_then_given_up() {
        let mut run = Run::serving();
        assert_eq!(run.on(CRASH), [Act::Start(Program::Same)]);
        for millis in [100, 200, 400, 800] {
            assert_eq!(run.on(Event::Ended(How::Code(HANDED_OVER))), []);
            assert_eq!(run.later(), (Duration::from_millis(millis), vec![Act::Start(Program::Same)]));
        }
        assert_eq!(run.on(CRASH), [Act::Exit(1)]);
    }

    #[test]
    fn one_that_serves_lets_the_count_begin_anew() {
        let mut run = Run::serving();
        for _ in 0..3 {
            run.on(CRASH);
            for _ in 0..FAILED_MAX - 1 {
                assert_eq!(run.on(CRASH), []);
                run.later();
            }
            assert_eq!(run.on(Event::Serves), []);
        }
    }

    #[test]
    fn a_start_that_hangs_is_ended_and_given_up() {
        let mut run = Run::serving();
        run.on(CRASH);
        run.on(CRASH);
        let (pause, _) = run.later();
        assert_eq!(run.later(), (SILENCE_MAX - pause, vec![Act::Tell(Tell::Kill)]));
        assert_eq!(run.on(Event::Serves), [], "too late");
        assert_eq!((run.plan.deadline(), run.on(CRASH)), (None, vec![Act::Exit(1)]));
    }

    #[test]
    fn a_stop_is_passed_on_to_who_serves_and_the_end_is_its() {
        for (end, act) in [(How::Code(0), Act::Exit(0)), (How::Code(1), Act::Exit(1))] {
            let mut run = Run::serving();
            assert_eq!(run.on(Event::Stop), [Act::Tell(Tell::Stop)]);
            assert_eq!(run.on(Event::Upgrade), []);
            assert_eq!(run.on(Event::Ended(end)), [act]);
        }
        let mut first = Run::starting();
        assert_eq!(first.on(Event::Stop), [Act::Tell(Tell::Stop)]);
        assert_eq!(first.on(Event::Ended(How::Signal(15))), [Act::Exit(143)]);
    }

    #[test]
    fn a_stop_between_two_daemons_waits_for_the_next_and_no_longer_than_its_start_may_take() {
        let mut run = Run::serving();
        run.on(CRASH);
        assert_eq!(run.on(Event::Stop), []);
        assert_eq!(run.on(Event::Serves), [Act::Tell(Tell::Stop)]);
        assert_eq!(run.on(CRASH), [Act::Start(Program::Same)], "buffered writes must survive");
        assert_eq!(run.later(), (SILENCE_MAX, vec![Act::Tell(Tell::Kill)]));
        assert_eq!(run.on(CRASH), [Act::Exit(1)]);
    }

    #[test]
    fn an_upgrade_hands_over_to_the_new_program() {
        let mut run = Run::serving();
        for end in [How::Code(HANDED_OVER), How::Signal(11)] {
            assert_eq!(run.on(Event::Upgrade), [Act::Tell(Tell::HandOver)]);
            assert_eq!(run.on(Event::Upgrade), [], "once");
            assert_eq!(run.on(Event::Ended(end)), [Act::Start(Program::New)]);
            assert_eq!(run.on(Event::Serves), []);
        }
        assert_eq!(run.on(CRASH), [Act::Start(Program::Same)]);
    }

    #[test]
    fn who_does_not_hand_over_is_ended() {
        let mut run = Run::serving();
        run.on(Event::Upgrade);
        assert_eq!(run.later(), (HAND_OVER_MAX, vec![Act::Tell(Tell::Kill)]));
        assert_eq!(run.plan.deadline(), None);
        assert_eq!(run.on(CRASH), [Act::Start(Program::New)]);
    }

    #[test]
    fn a_new_program_that_does_not_serve_gives_way_to_the_previous_one() {
        for hangs in [false, true] {
            let mut run = Run::serving();
            run.on(Event::Upgrade);
            run.on(Event::Ended(How::Code(HANDED_OVER)));
            if hangs {
                assert_eq!(run.later(), (TRIAL_MAX, vec![Act::Tell(Tell::Kill)]));
            }
            assert_eq!(run.on(CRASH), [Act::Start(Program::Previous)]);
            for _ in 0..FAILED_MAX - 1 {
                assert_eq!(run.on(Event::Ended(How::Unstarted)), []);
                assert_eq!(run.later().1, [Act::Start(Program::Same)]);
            }
            assert_eq!(run.on(Event::Serves), []);
        }
    }

    #[test]
    fn an_upgrade_needs_a_mount_and_waits_for_a_daemon_that_serves() {
        let mut run = Run::serving();
        run.keeps = false;
        assert_eq!(run.on(Event::Upgrade), []);
        assert_eq!(run.plan.deadline(), None);
        run.keeps = true;
        run.on(CRASH);
        assert_eq!(run.on(Event::Upgrade), []);
        assert_eq!(run.on(Event::Serves), [Act::Tell(Tell::HandOver)]);
    }

    #[test]
    fn a_stop_while_one_hands_over_ends_the_next() {
        let mut run = Run::serving();
        run.on(Event::Upgrade);
        assert_eq!(run.on(Event::Stop), [Act::Tell(Tell::Stop)]);
        assert_eq!(run.plan.deadline(), None);
        assert_eq!(run.on(Event::Ended(How::Code(HANDED_OVER))), [Act::Start(Program::Same)]);
        assert_eq!(run.on(Event::Serves), [Act::Tell(Tell::Stop)]);
        assert_eq!(run.on(Event::Ended(How::Code(0))), [Act::Exit(0)]);
    }
}
