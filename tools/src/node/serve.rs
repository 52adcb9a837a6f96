//! `kos serve`, `login`, `logout` and `top`: each replaces this process with `kos-serve`, which implements
//! the command.

use crate::cli::{Failure, Login, Logout, Outcome, Serve};
use crate::jobs;
use crate::node::console;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

pub(crate) fn run(args: &Serve) -> Outcome {
    let mut command = console::command(&args.place.dir()?, None)?;
    command.args(args.web.iter().map(|web| format!("--web={web}")));
    exec(command)
}

pub(crate) fn login(args: &Login) -> Outcome {
    let mount = args.place.dir()?;
    let mut command = console::command(&mount, None)?;
    command.args(["login", "--days", &args.days.to_string()]).args(args.list.then_some("--list"));
    command.args(args.token.iter().map(|name| format!("--token={name}")));
    command.args(console::address_for_mount(&mount).map(|address| format!("--address={address}")));
    exec(command)
}

pub(crate) fn logout(args: &Logout) -> Outcome {
    let mut command = console::command(&args.place.dir()?, None)?;
    command.args(["logout", "--"]).args(&args.token);
    exec(command)
}

pub(crate) fn top(place: &jobs::MountSelector) -> Outcome {
    let mut command = console::command(&place.dir()?, None)?;
    command.arg("top");
    exec(command)
}

fn exec(mut command: Command) -> Outcome {
    let error = command.exec();
    Err(Failure::io("start", Path::new(command.get_program()), &error))
}
