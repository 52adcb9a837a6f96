//! `kos go-on`: turns this machine into a regular cluster member without unmounting.
//!
//! The supervisor runs this command when a standalone node becomes part of a cluster, or when another machine
//! has replaced it as leader. The command joins the cluster and executes `mount.kosfs`, which takes over the
//! mount, so programs keep their open files.

use crate::cli::{self, Exit, Failure, Outcome};
use crate::join::{Conversion, Joined};
use crate::rejoin;
use crate::state::State;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// How long to retry joining, to tolerate an unstable network. The supervisor's own timeout is longer.
const LIMIT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(1);

pub(crate) fn run(args: &cli::GoOn) -> Outcome {
    let state = State::at(&args.state)
        .map_err(|error| Failure::at("find the data directory", &args.state, &error))?;
    if args.prepare {
        return prepare(args, &state);
    }
    // Join in a subprocess, so that the node and agent that it starts are not children of the mount process.
    let own = std::env::current_exe();
    let own = own.map_err(|error| Failure::new(format!("cannot find this program: {error}")))?;
    let mut prepare = Command::new(&own);
    prepare.args(std::env::args_os().skip(1)).arg("--prepare").stdin(Stdio::null());
    let began = Instant::now();
    while !prepare.status().map_err(|error| Failure::at("run", &own, &error))?.success() {
        if began.elapsed() > LIMIT {
            return Err(Failure::new(
                "cannot keep the mount running: joining the cluster timed out; see kos status",
            ));
        }
        thread::sleep(PAUSE);
    }
    let joined = Joined::of(&state)?;
    joined.ok_or_else(|| Failure::new("this machine has not joined a cluster"))?.take_over(&state)
}

fn prepare(args: &cli::GoOn, state: &State) -> Outcome {
    rejoin::resume(state)?;
    let _lock = state.lock()?;
    let joined = match Joined::of(state)? {
        Some(joined) => joined,
        None => Joined::convert(state, &args.mount, Conversion::Mounted)?.with_options(
            state,
            args.agents,
            None,
        )?,
    };
    joined.begin(state, args.tier_ram)?;
    joined.start_agents(state)?;
    Ok(Exit::Done)
}
