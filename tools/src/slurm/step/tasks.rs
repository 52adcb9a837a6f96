//! Runs a step's tasks on this node: starts them, feeds them input, signals them and reports their output.

use super::environment::{AMD_GPU_LIST, GPU_LISTS, STEP_GPUS};
use super::messages::{CHUNK_BYTES, Control, Event, Input, Launch, Stream, TaskLaunch};
use super::{spawn, terminal};
use kos_types::lock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{self, Pid, PidfdFlags, Signal};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long a finished task's child processes may keep its output open before they are killed.
const LINGER: Duration = Duration::from_secs(2);
const LINGER_POLL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
/// The number of reads that is certain to empty a pipe or a terminal.
const DRAIN_READS: usize = 32;
/// Ctrl-D, which a terminal turns into the end of the input.
const END_OF_INPUT: u8 = 4;

/// Sends events to `srun`. They are dropped if `srun` is gone, because the tasks are then being killed.
#[derive(Clone)]
struct Reporter(SyncSender<Event>);

impl Reporter {
    fn send(&self, event: Event) {
        drop(self.0.send(event));
    }
}

/// A chunk of standard input that all tasks on this node share. When the last task drops the chunk, `srun` is
/// notified so that it can send more.
struct InputChunk(Vec<u8>, Reporter);

impl Drop for InputChunk {
    fn drop(&mut self) {
        self.1.send(Event::InputConsumed(self.0.len()));
    }
}

/// A task's process group. It is cleared before the task is reaped, so that a reused ID is never signalled.
#[derive(Clone)]
struct ProcessGroup(Arc<Mutex<Option<Pid>>>);

impl ProcessGroup {
    fn signal(&self, signal: Signal) {
        if let Some(group) = *lock(&self.0) {
            // Ignore an error, which means that all processes of the group have exited.
            let _ = process::kill_process_group(group, signal);
        }
    }
}

struct RunningTask {
    group: ProcessGroup,
    input: Option<Sender<Arc<InputChunk>>>,
    terminal: Option<File>,
}

/// Starts the tasks, and handles the messages from `srun` that arrive on `controls`. When that channel
/// closes, kills the tasks that still run.
pub(super) fn run(mut launch: Launch, controls: &Receiver<Control>, events: SyncSender<Event>) {
    let (reporter, directory) = (Reporter(events), Path::new(&launch.directory));
    if !directory.join(".").is_dir() {
        let why = format!("the job cannot enter {}", directory.display());
        if launch.requires_directory {
            return reporter.send(Event::Failed(why));
        }
        reporter.send(Event::Warning(format!("{why}; using the job's working directory")));
        launch.directory = ".".into();
    }
    let start = |task: &TaskLaunch| {
        let report = |e: &io::Error| {
            reporter
                .send(Event::Warning(format!("task {}: cannot start {}: {e}", task.rank, launch.command[0])));
            let status = if e.kind() == ErrorKind::NotFound { 127 } else { 126 };
            reporter.send(Event::Exited { rank: task.rank, status });
        };
        start(&launch, task, &reporter).inspect_err(report).ok()
    };
    let mut tasks: Vec<_> = launch.tasks.iter().filter_map(start).collect();
    for control in controls {
        match control {
            Control::Input(bytes) => {
                let chunk = Arc::new(InputChunk(bytes, reporter.clone()));
                for task in &mut tasks {
                    task.input.take_if(|input| input.send(Arc::clone(&chunk)).is_err());
                }
            }
            Control::InputEnd => tasks.iter_mut().for_each(|task| task.input = None),
            Control::Signal(number) => match Signal::from_named_raw(number) {
                Some(signal) => tasks.iter().for_each(|task| task.group.signal(signal)),
                None => reporter.send(Event::Warning(format!("there is no signal {number}"))),
            },
            Control::Resize(size) => {
                let mut terminals = tasks.iter().filter_map(|task| task.terminal.as_ref());
                if let Err(e) = terminals.try_for_each(|master| terminal::resize(master, size)) {
                    reporter.send(Event::Warning(format!("cannot resize the terminal: {e}")));
                }
            }
        }
    }
    tasks.iter().for_each(|task| task.group.signal(Signal::KILL));
}

fn command(launch: &Launch, task: &TaskLaunch) -> Command {
    let mut command = Command::new(&launch.command[0]);
    command.args(&launch.command[1..]).current_dir(&launch.directory);
    command.env_clear().envs(&launch.environment).envs(task.variables.iter().cloned());
    if super::environment::must_hide_step_id(&launch.environment) {
        command.env_remove("SLURM_STEP_ID");
    }
    for name in GPU_LISTS {
        if let Some((own, all)) = task.gpus.as_ref().zip(launch.environment.get(OsStr::new(name))) {
            let all = all.to_string_lossy();
            let own: Vec<_> = own.iter().filter_map(|&index| all.split(',').nth(index as usize)).collect();
            command.env(name, own.join(","));
        }
    }
    // A job with AMD GPUs normally has no variable that lists them, because AMD's runtime numbers the job's
    // GPUs from zero. So build the task's list directly from its GPU indexes.
    let is_amd = launch.environment.get(OsStr::new("KOS_GPU_VENDOR")).is_some_and(|vendor| vendor == "amd");
    let has_list = launch.environment.contains_key(OsStr::new(AMD_GPU_LIST));
    if let Some(own) = task.gpus.as_ref().filter(|_| is_amd && !has_list) {
        command.env(AMD_GPU_LIST, own.iter().map(u32::to_string).collect::<Vec<_>>().join(","));
    }
    if let Some(indexes) = launch.environment.get(OsStr::new(STEP_GPUS))
        && let Ok(of_job) = std::env::var("SLURM_JOB_GPUS")
    {
        let indexes = indexes.to_string_lossy();
        let own = indexes.split(',').filter_map(|index| of_job.split(',').nth(index.parse().ok()?));
        command.env(STEP_GPUS, own.collect::<Vec<_>>().join(","));
    }
    let has_terminal = matches!(task.input, Input::Terminal(_));
    let mut limits = Vec::new();
    for (variable, name, max) in super::environment::limits(&launch.environment) {
        command.env_remove(variable);
        limits.push((name, max));
    }
    let prepare = move || {
        limits.iter().try_for_each(|(name, max)| kos_types::resource_limits::apply(name, *max))?;
        if has_terminal {
            process::setsid()?;
            process::ioctl_tiocsctty(rustix::stdio::stdin())?;
        } else {
            process::setpgid(None, None)?;
        }
        Ok(process::set_parent_process_death_signal(Some(Signal::KILL))?)
    };
    #[expect(unsafe_code, reason = "the standard library cannot set a child's controlling terminal")]
    // SAFETY: the closure only makes system calls, which is safe between fork and exec.
    let _ = unsafe { command.pre_exec(prepare) };
    command
}

fn start(launch: &Launch, task: &TaskLaunch, reporter: &Reporter) -> io::Result<RunningTask> {
    let (mut command, mut terminal) = (command(launch, task), None);
    let (stdout, writer) = io::pipe()?;
    let mut stdout = OwnedFd::from(stdout);
    command
        .stderr(if launch.merges_output { writer.try_clone()?.into() } else { Stdio::piped() })
        .stdout(writer);
    match &task.input {
        Input::Empty => command.stdin(Stdio::null()),
        Input::Inherited => command.stdin(Stdio::inherit()),
        Input::Forwarded => command.stdin(Stdio::piped()),
        Input::File(name) => {
            let file = File::open(Path::new(&launch.directory).join(name));
            command.stdin(file.map_err(|e| io::Error::other(format!("cannot read {name}: {e}")))?)
        }
        Input::Terminal(size) => {
            let (master, peer) = terminal::open(*size)?;
            (stdout, terminal) = (master.try_clone()?.into(), Some(master));
            command.stdin(peer.try_clone()?).stdout(peer.try_clone()?).stderr(peer)
        }
    };
    let mut child = command.spawn()?;
    let pipe = child.stdin.take().map(|pipe| File::from(OwnedFd::from(pipe)));
    let input = terminal.as_ref().map(File::try_clone).transpose()?.or(pipe);
    let input = input.map(|file| feed(file, terminal.is_some())).transpose()?;
    let mut outputs = vec![(Stream::Stdout, stdout)];
    outputs.extend(child.stderr.take().map(|pipe| (Stream::Stderr, pipe.into())));
    let group = ProcessGroup(Arc::new(Mutex::new(Some(Pid::from_child(&child)))));
    let mut watcher = Watcher { rank: task.rank, outputs, reporter: reporter.clone(), group: group.clone() };
    spawn(move || {
        let last =
            watcher.watch(child).unwrap_or_else(|e| Event::Failed(format!("task {}: {e}", watcher.rank)));
        watcher.reporter.send(last);
    })?;
    Ok(RunningTask { group, input, terminal })
}

/// Starts a thread that writes to a task's standard input, and returns the thread's queue. The queue needs no
/// bound, because `srun` limits how much unread input it sends.
fn feed(mut input: File, is_terminal: bool) -> io::Result<Sender<Arc<InputChunk>>> {
    let (sender, chunks) = mpsc::channel::<Arc<InputChunk>>();
    spawn(move || {
        // Stop silently if a write fails, because a task is free to close its standard input.
        if chunks.iter().all(|chunk| input.write_all(&chunk.0).is_ok()) && is_terminal {
            drop(input.write_all(&[END_OF_INPUT]));
        }
    })?;
    Ok(sender)
}

/// Reports the output and the exit of one task.
struct Watcher {
    rank: u32,
    outputs: Vec<(Stream, OwnedFd)>,
    reporter: Reporter,
    group: ProcessGroup,
}

impl Watcher {
    fn watch(&mut self, mut child: Child) -> io::Result<Event> {
        let exit = process::pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
        while !self.copy_output(Some(&exit), None)? {}
        let exited = Instant::now();
        while !self.outputs.is_empty() && exited.elapsed() < LINGER {
            self.copy_output(None, Some(&LINGER_POLL))?;
        }
        self.group.signal(Signal::KILL);
        for _ in 0..DRAIN_READS {
            self.copy_output(None, Some(&Timespec::default()))?;
        }
        *lock(&self.group.0) = None;
        let status = child.wait()?;
        if let Some(signal) = status.signal() {
            self.reporter.send(Event::Warning(format!("task {} was ended by signal {signal}", self.rank)));
        }
        let status = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
        Ok(Event::Exited {
            rank: self.rank,
            status: status.and_then(|code| code.try_into().ok()).unwrap_or(1),
        })
    }

    /// Waits for output or for the pidfd `exit`, and reports the output. Returns true if the pidfd is ready.
    fn copy_output(&mut self, exit: Option<&OwnedFd>, timeout: Option<&Timespec>) -> io::Result<bool> {
        let fds = self.outputs.iter().map(|(_, fd)| fd).chain(exit);
        let mut fds: Vec<_> = fds.map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
        retry_on_intr(|| poll(&mut fds, timeout))?;
        let ready: Vec<_> = fds.iter().map(|fd| !fd.revents().is_empty()).collect();
        let count = self.outputs.len();
        for index in (0..count).rev().filter(|&index| ready[index]) {
            let ((stream, fd), mut bytes) = (&self.outputs[index], vec![0; CHUNK_BYTES]);
            match retry_on_intr(|| rustix::io::read(fd, &mut bytes[..])) {
                // A terminal reports the end of its output as an I/O error.
                Ok(0) | Err(Errno::IO) => drop(self.outputs.remove(index)),
                len => {
                    bytes.truncate(len?);
                    self.reporter.send(Event::Output { rank: self.rank, stream: *stream, bytes });
                }
            }
        }
        Ok(ready.get(count) == Some(&true))
    }
}
