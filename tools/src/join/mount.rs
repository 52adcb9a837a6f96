//! The mount of a machine that joined a cluster: whether it is there, and who serves it.

use super::Joined;
use crate::cli::{Failure, Outcome, complain, say};
use crate::mount_servers::{self, MountServer};
use crate::mounts;
use crate::notify;
use crate::state::State;
use crate::up::PROBE_LIMIT;
use kos_fuse::probe::{self, Answer};
use kos_fuse::supervisor::TAKE_OVER;
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// As it is built, and as it is installed.
const MOUNT_PROGRAMS: [&str; 2] = ["mount-kosfs", "/sbin/mount.kosfs"];

/// For what programs wrote to be flushed, before the mount goes all the same.
const FLUSH_LIMIT: Duration = Duration::from_secs(10);
/// For a mount that is taken away to end its session.
const LEAVE_LIMIT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(20);

fn mount_program() -> Outcome<PathBuf> {
    let own = std::env::current_exe()
        .map_err(|error| Failure::new(format!("cannot find this program: {error}")))?;
    let found =
        MOUNT_PROGRAMS.into_iter().map(|name| own.with_file_name(name)).find(|program| program.is_file());
    found.ok_or_else(|| Failure::new("mount.kosfs is missing; install it: make install"))
}

impl Joined {
    pub(super) fn is_mounted(&self) -> Outcome<bool> {
        let found = mounts::at(&self.mount);
        let found = found.map_err(|error| Failure::at("access the mount directory", &self.mount, &error))?;
        Ok(found.is_some_and(|mount| mount.is_kosfs()))
    }

    /// Whether the mount is there, and answers.
    pub(super) fn mounted(&self) -> Outcome<Option<bool>> {
        Ok(self.answer()?.map(|answer| answer == Answer::Fuse))
    }

    /// What the mount says, if it is there.
    fn answer(&self) -> Outcome<Option<Answer>> {
        let answer = self.is_mounted()?.then(|| probe::statfs(&self.mount, PROBE_LIMIT)).transpose();
        answer.map_err(|error| Failure::at("access", &self.mount, &error))
    }

    /// [`Self::mounted`], while the leader answers: one that never will again is taken away. Nobody serves it, or it is of
    /// another build than the leader.
    pub(super) fn usable(&self) -> Outcome<Option<bool>> {
        let answer = self.answer()?;
        if !matches!(answer, Some(Answer::Error(_))) {
            return Ok(answer.map(|answer| answer == Answer::Fuse));
        }
        self.cut_off()?;
        let dir = self.mount.display();
        say(format_args!(
            "removed the dead mount at {dir}: programs must reopen their files, and their most recent writes are lost"
        ));
        Ok(None)
    }

    /// Take it out of the tree, whoever uses it.
    fn cut_off(&self) -> Outcome<()> {
        let cut = unmount(&self.mount, UnmountFlags::FORCE | UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        cut.map_err(|errno| Failure::at("unmount", &self.mount, &errno.into()))
    }

    /// Have what programs wrote flushed, and take the mount away. Those that still use it are cut off.
    pub(super) fn detach(&self, state: &State) -> Outcome<()> {
        let failed = |error| Failure::at("stop the mount at", &self.mount, &error);
        let mut servers = MountServer::all(state).map_err(failed)?;
        servers.retain(|server| server.dir == self.mount);
        self.take_away(state, &servers)?;
        // It tells the leader last. Where that is on this machine and ends first, the next one waits for the mount, and all with it.
        servers.iter().try_for_each(|server| server.await_end(LEAVE_LIMIT)).map_err(failed)
    }

    fn take_away(&self, state: &State, servers: &[MountServer]) -> Outcome<()> {
        let (dir, log) = (self.mount.display(), state.path.join("log/mount.log"));
        let flushed = probe::fsync(&self.mount, FLUSH_LIMIT, |_waited| ());
        let serves = match flushed.map_err(|error| Failure::at("flush", &self.mount, &error))? {
            Answer::Fuse | Answer::Other => true,
            Answer::Error(errno) => {
                let log = log.display();
                complain(format_args!("some writes to {dir} could not be flushed: {errno}; see {log}"));
                false
            }
            Answer::Silence => {
                let log = log.display();
                complain(format_args!("{dir} does not answer: recent writes may be lost; see {log}"));
                // Who asked it still uses it.
                return self.cut_off();
            }
        };
        match unmount(&self.mount, UnmountFlags::empty()) {
            Err(Errno::BUSY) => {}
            other => return other.map_err(|errno| Failure::at("unmount", &self.mount, &errno.into())),
        }
        say(format_args!("{dir} is in use: programs lose access to the files that they have open there"));
        if serves {
            // It takes what programs have written and still map, too.
            servers
                .iter()
                .try_for_each(MountServer::end)
                .map_err(|error| Failure::at("stop the mount at", &self.mount, &error))?;
            let began = Instant::now();
            while self.is_mounted()? && began.elapsed() < FLUSH_LIMIT {
                thread::sleep(POLL);
            }
        }
        if self.is_mounted()? { self.cut_off() } else { Ok(()) }
    }

    /// Have all mounts of this machine take the program beside this one, and say how that went. Answers whether there are any.
    pub(super) fn upgrade_mounts(&self, state: &State) -> Outcome<bool> {
        let answers = mount_servers::upgrade(state, &mount_program()?);
        let answers = answers.map_err(|error| Failure::at("upgrade the mounts of", &state.path, &error))?;
        for (dir, why) in &answers {
            let how =
                if *dir == self.mount { "run: kos down; kos up" } else { "unmount it and mount it again" };
            let dir = dir.display();
            match why {
                None => say(format_args!("upgraded {dir}")),
                Some(why) => say(format_args!("{dir} was not upgraded: {why}; to upgrade the mount, {how}")),
            }
        }
        Ok(!answers.is_empty())
    }

    /// What mounts it.
    fn mount_command(&self, state: &State, mode: Option<&str>) -> Outcome<Command> {
        let mut options = OsString::from("state=");
        options.push(&state.path);
        let mut command = Command::new(mount_program()?);
        command.args(mode).args([
            // With a slash at its end it could not name the device by which sync(2) comes.
            OsString::from(&self.host),
            self.mount.clone().into(),
            "-o".into(),
            options,
        ]);
        Ok(command)
    }

    /// Become the process that serves the mount which a supervisor keeps.
    pub(crate) fn take_over(&self, state: &State) -> Outcome {
        let mut command = self.mount_command(state, Some(TAKE_OVER))?;
        let error = command.arg0("mount.kosfs").exec();
        Err(Failure::at("run", Path::new(command.get_program()), &error))
    }

    pub(super) fn attach(&self, state: &State) -> Outcome<()> {
        let mut command = self.mount_command(state, None)?;
        let output = command.env_remove(notify::SOCKET).stdin(Stdio::null()).output();
        let output = output.map_err(|error| Failure::at("run", Path::new(command.get_program()), &error))?;
        if output.status.success() {
            return Ok(());
        }
        Err(Failure::new(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }
}
