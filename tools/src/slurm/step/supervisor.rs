//! The part of `srun` that runs while the tasks run. It connects to the step's nodes, forwards input, output
//! and signals, and ends the step when a limit is reached.

use super::allocation::Allocation;
use super::ledger::{RunningStep, create_private_dir};
use super::mailbox::{self, Mailbox};
use super::messages::{CHUNK_BYTES, Control, EVENTS_MAX, Event, Input, Launch};
use super::output::StepOutput;
use super::terminal::{self, RawMode};
use super::{spawn, tasks};
use crate::slurm::error::print_slurm_error;
use signal_hook::consts::{SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_millis(50);
/// The number of `TICK` intervals between two checks for signal requests and for the end of the job.
const TICKS_PER_CHECK: u64 = 5;
const TICKS_PER_WARNING: u64 = 20;
/// The number of `TICK` intervals between two checks for lost nodes, while the job is being terminated.
const TICKS_PER_NODE_CHECK: u64 = 20;
/// The exit status of a task whose node is lost.
const LOST: u8 = 128 + 9;
/// The maximum run time that one iteration of the control loop adds to the step. A longer iteration means
/// that the job was suspended, which must not count towards the time limit.
const TICK_MAX: Duration = Duration::from_secs(1);
/// The time between SIGTERM and SIGKILL when `srun` ends a step.
const GRACE_MS: u64 = kos_core::job::plan::GRACE_SECS * 1000;
/// How many times `srun` checks whether a node has accepted a step before it gives up. This takes about two
/// minutes.
const START_POLLS_MAX: u32 = 1700;
/// The maximum number of bytes of standard input that `srun` sends to a node ahead of that node's slowest
/// task.
const UNREAD_BYTES_MAX: usize = 16 << 20;

/// The conditions under which `srun` ends a step early.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StepLimits {
    pub(crate) time_secs: Option<u64>,
    /// How long the other tasks may continue after the first task has exited.
    pub(crate) wait_secs: Option<u64>,
    pub(crate) ends_on_failure: bool,
}

struct Supervisor<'a> {
    job: &'a Allocation,
    step: &'a RunningStep,
    limits: StepLimits,
    nodes: Vec<Sender<Control>>,
    /// The rank of each task, and the index of its node in the job.
    ranks: Vec<(u32, usize)>,
    unread_bytes: Arc<AtomicUsize>,
    ran_ms: AtomicU64,
    /// How long the step may run, in milliseconds, before its tasks are terminated.
    deadline_ms: AtomicU64,
    is_terminated: AtomicBool,
}

/// Runs a step, and returns the highest exit status of its tasks. `launches` has one entry for each node.
pub(crate) fn run(
    job: &Allocation,
    step: &RunningStep,
    launches: Vec<Launch>,
    (output, limits): (StepOutput, StepLimits),
) -> io::Result<u8> {
    let signals = SignalsInfo::new([SIGHUP, SIGINT, SIGQUIT, SIGUSR1, SIGUSR2, SIGTERM, SIGWINCH])?;
    let tasks = || launches.iter().flat_map(|launch| &launch.tasks);
    let has_terminal = tasks().any(|task| matches!(task.input, Input::Terminal(_)));
    let mut ranks = Vec::new();
    let _raw_mode = if has_terminal { RawMode::enter()? } else { None };
    let ((event, events), mut nodes, mut readers) = (mpsc::sync_channel(EVENTS_MAX), Vec::new(), Vec::new());
    for (share, launch) in step.record.shares.iter().zip(launches) {
        let ((control, controls), event) = (mpsc::channel(), event.clone());
        if launch.tasks.iter().any(|task| matches!(task.input, Input::Forwarded | Input::Terminal(_))) {
            readers.push(control.clone());
        }
        nodes.push(control);
        ranks.extend(launch.tasks.iter().map(|task| (task.rank, share.node)));
        if job.local_node == Some(share.node) {
            spawn(move || tasks::run(launch, &controls, event))?;
        } else {
            connect(job, (step.record.id, share.node), &launch, controls, event)?;
        }
    }
    let unread_bytes = Arc::new(AtomicUsize::new(0));
    if !readers.is_empty() {
        let unread_bytes = Arc::clone(&unread_bytes);
        spawn(move || forward_input(&readers, &unread_bytes))?;
    }
    let deadline_ms = AtomicU64::new(limits.time_secs.map_or(u64::MAX, |secs| secs * 1000));
    let (ran_ms, is_terminated) = Default::default();
    let supervisor =
        &Supervisor { job, step, limits, nodes, ranks, unread_bytes, ran_ms, deadline_ms, is_terminated };
    // Use two threads, so that signals and limits still work while a write of output blocks.
    thread::scope(|scope| {
        let (_running, finished) = mpsc::channel();
        let control = move || report_failure(supervisor.control(signals, &finished, &event), &event);
        thread::Builder::new().spawn_scoped(scope, control)?;
        supervisor.collect(events, output)
    })
}

fn report_failure(result: io::Result<()>, events: &SyncSender<Event>) {
    if let Err(e) = result {
        // Ignore a failed send, which means that the step has already ended.
        drop(events.send(Event::Failed(e.to_string())));
    }
}

fn broadcast(nodes: &[Sender<Control>], message: &Control) {
    // Ignore a failed send. It means that the node has failed, which a separate event reports.
    nodes.iter().for_each(|node| drop(node.send(message.clone())));
}

/// Asks a node's server to start tasks, and starts the threads that exchange messages with it.
fn connect(
    job: &Allocation,
    (step, node): (u32, usize),
    launch: &Launch,
    controls: Receiver<Control>,
    events: SyncSender<Event>,
) -> io::Result<()> {
    let (messages, requests) = (job.ledger.messages_dir(step), job.ledger.requests_dir(node));
    [&messages, &requests].into_iter().try_for_each(|dir| create_private_dir(dir))?;
    let (request, host) = (requests.join(step.to_string()), job.hosts[node].clone());
    mailbox::write(&request, launch)?;
    let ((outgoing, mut incoming), failures) = (Mailbox::pair(&messages, node), events.clone());
    spawn(move || report_failure(outgoing.send_all(&controls), &failures))?;
    let mut receive = move |events: &SyncSender<Event>| {
        let (mut idle_since, mut polls) = (Instant::now(), 0..START_POLLS_MAX);
        while request.try_exists()? {
            polls.next().ok_or_else(|| io::Error::other(format!("{host} did not start the step")))?;
            mailbox::pause(idle_since);
        }
        loop {
            for event in incoming.receive()? {
                if events.send(event).is_err() {
                    return Ok(());
                }
                idle_since = Instant::now();
            }
            mailbox::pause(idle_since);
        }
    };
    spawn(move || report_failure(receive(&events), &events))
}

fn forward_input(nodes: &[Sender<Control>], unread_bytes: &AtomicUsize) {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        while unread_bytes.load(SeqCst) >= UNREAD_BYTES_MAX * nodes.len() || terminal::is_in_background() {
            sleep(TICK);
        }
        let read = io::stdin().read(&mut buffer);
        let warn = |e: &io::Error| print_slurm_error("srun", &format!("error: cannot read the input: {e}"));
        let Ok(len @ 1..) = read.inspect_err(warn) else { return broadcast(nodes, &Control::InputEnd) };
        unread_bytes.fetch_add(len * nodes.len(), SeqCst);
        broadcast(nodes, &Control::Input(buffer[..len].to_vec()));
    }
}

impl Supervisor<'_> {
    /// Handles the nodes' events until all tasks have exited.
    fn collect(&self, events: Receiver<Event>, mut output: StepOutput) -> io::Result<u8> {
        let mut running: BTreeSet<u32> = self.ranks.iter().map(|&(rank, _)| rank).collect();
        let (mut highest, mut written) = (0, Ok(()));
        while !running.is_empty() {
            match events.recv().map_err(io::Error::other)? {
                Event::Output { rank, stream, bytes } => {
                    written = written.and_then(|()| output.write(rank, stream, &bytes));
                }
                Event::InputConsumed(len) => drop(self.unread_bytes.fetch_sub(len, SeqCst)),
                Event::Warning(_) if written.is_err() => {}
                Event::Warning(why) => print_slurm_error("srun", &format!("error: {why}")),
                Event::Failed(why) => return Err(io::Error::other(why)),
                Event::Exited { rank, .. } if !running.contains(&rank) => {}
                Event::Exited { rank, status } => {
                    written = written.and_then(|()| output.finish(rank));
                    running.remove(&rank);
                    highest = highest.max(status);
                    let wait = if status != 0 && self.limits.ends_on_failure {
                        Some(0)
                    } else {
                        self.limits.wait_secs
                    };
                    if let Some(secs) = wait.filter(|_| !running.is_empty()) {
                        self.deadline_ms.fetch_min(self.ran_ms.load(SeqCst) + secs * 1000, SeqCst);
                    }
                }
            }
            if written.is_err() {
                self.deadline_ms.store(0, SeqCst);
            }
        }
        match written {
            // The output pipe is closed, as in `srun yes | head`. Exit with the status of a program killed by
            // SIGPIPE (signal 13).
            Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Ok(128 + 13),
            Err(e) => Err(io::Error::other(format!("cannot write the step's output: {e}"))),
            Ok(()) => Ok(highest.max(self.is_terminated.load(SeqCst).into())),
        }
    }

    fn signal(&self, signal: i32) {
        broadcast(&self.nodes, &Control::Signal(signal));
    }

    /// Forwards signals and enforces the deadline, until the channel `finished` closes.
    fn control(
        &self,
        mut signals: SignalsInfo<WithRawSiginfo>,
        finished: &Receiver<()>,
        events: &SyncSender<Event>,
    ) -> io::Result<()> {
        let (mut last, mut ticks, mut kill_ms) = (Instant::now(), 0_u64, None);
        let mut warning = None;
        let (mut is_job_ending, mut lost) = (false, Vec::new());
        while finished.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
            let tick_ms = last.elapsed().min(TICK_MAX).as_millis() as u64;
            let ran_ms = self.ran_ms.fetch_add(tick_ms, SeqCst) + tick_ms;
            (last, ticks) = (Instant::now(), ticks + 1);
            for signal in signals.pending() {
                is_job_ending |= signal.si_signo == SIGTERM;
                self.forward(&signal);
            }
            if is_job_ending && ticks % TICKS_PER_NODE_CHECK == 0 {
                // An error must not end the step, whose tasks may be saving their state. The next check tries again.
                let ended = self.ranks_of_ended_nodes().unwrap_or_else(|e| {
                    print_slurm_error("srun", &format!("error: cannot check for lost nodes: {e}"));
                    Vec::new()
                });
                // These ranks were found at the previous check, so their last messages have arrived by now.
                for rank in std::mem::replace(&mut lost, ended) {
                    // Ignore a failed send, which means that the step has already ended.
                    drop(events.send(Event::Exited { rank, status: LOST }));
                }
            }
            if ran_ms >= self.deadline_ms.load(SeqCst) && !self.is_terminated.swap(true, SeqCst) {
                self.signal(SIGTERM);
                kill_ms = Some(ran_ms + GRACE_MS);
                if self.limits.time_secs.is_some_and(|secs| ran_ms >= secs * 1000) {
                    let (job, step) = (self.job.slurm_id(), self.step.record.id);
                    print_slurm_error(
                        "srun",
                        &format!("error: STEP {job}.{step} CANCELLED DUE TO TIME LIMIT"),
                    );
                }
            }
            if kill_ms.take_if(|at| ran_ms >= *at).is_some() {
                self.signal(SIGKILL);
            }
            if ticks % TICKS_PER_CHECK == 0 {
                self.check_files()?;
            }
            if ticks % TICKS_PER_WARNING == 0
                && self.job.local_node.is_none()
                && self.job.text("SLURM_GPUS_ON_NODE").is_some()
            {
                let line = self
                    .job
                    .job
                    .read("why")?
                    .lines()
                    .find(|line| line.starts_with(kos_core::job::watchdog::WARNING))
                    .map(str::to_owned);
                if let Some(new) = line.as_ref().filter(|_| line != warning) {
                    // The terminal may be in raw mode.
                    io::Write::write_all(&mut io::stderr(), format!("\r\nkos: {new}\r\n").as_bytes())?;
                }
                warning = line;
            }
        }
        Ok(())
    }

    /// Returns the ranks whose nodes no longer take part in the job. A lost node cannot report their exits.
    fn ranks_of_ended_nodes(&self) -> io::Result<Vec<u32>> {
        if self.job.hosts.len() == 1 {
            return Ok(Vec::new());
        }
        let tasks = self.job.job.read("tasks")?;
        let has_ended =
            |node| self.job.local_node != Some(node) && !tasks.contains(&format!("\n{node}\trunning\t"));
        Ok(self.ranks.iter().filter(|&&(_, node)| has_ended(node)).map(|&(rank, _)| rank).collect())
    }

    fn forward(&self, signal: &libc::siginfo_t) {
        #[expect(unsafe_code, reason = "the sender of a signal is a field of a C union")]
        // SAFETY: Linux initializes the whole structure, and every value of the field is a valid integer.
        let is_from_init = unsafe { signal.si_pid() } == 1;
        match signal.si_signo {
            SIGWINCH => broadcast(&self.nodes, &Control::Resize(terminal::window_size())),
            // When a job ends, its init process sends SIGTERM to all processes. Do not signal the tasks twice.
            SIGTERM if is_from_init && self.job.local_node.is_some() => {}
            number => self.signal(number),
        }
    }

    /// Sends the signals that other processes have requested, and checks that the step can still finish.
    fn check_files(&self) -> io::Result<()> {
        if !self.job.ledger.lock_file(self.step.record.id).try_exists()? {
            return Err(io::Error::other("the step was ended because its nodes lost contact with srun"));
        }
        let requests = io::read_to_string((&self.step.lock).take(CHUNK_BYTES as u64))?;
        requests.lines().filter_map(|line| line.parse().ok()).for_each(|signal| self.signal(signal));
        match self.job.local_node {
            Some(_) => Ok(()),
            None => self.job.check_running().map_err(io::Error::other),
        }
    }
}
