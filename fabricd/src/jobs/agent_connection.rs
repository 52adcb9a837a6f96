//! The leader's side of an agent's connection.
//!
//! A closed connection does not mean that the agent's tasks are lost, because the agent may reconnect. A
//! colocated agent's tasks count as lost when its lock file is released. A remote agent's tasks count as lost
//! when its lease expires, by which time its launcher has stopped them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_kernels::{Attempt, Event, Executor, Stop, Task};
use kos_rpc::{Line, Outbox};
use kos_types::{Error, Kind, Result};

use super::agent_protocol::{About, Answer, Json, Routes, Said, Told, lease, silence};
use super::workers::{Remote, Workers};

/// Registers an agent from its first message ([`About`]), and serves its connection until it closes.
/// `leads_for` returns the time left on the leader's lease.
///
/// # Errors
/// If the agent is rejected, or the connection fails.
pub fn serve(workers: &Workers, line: &Line, leads_for: &dyn Fn() -> Duration) -> Result<()> {
    let is_far = line.is_remote();
    let (id, outbox) = match join(workers, line, lease(is_far, leads_for())) {
        Ok(joined) => joined,
        Err(e) => {
            line.send(&Json(Answer::Err((e.kind(), e.to_string()))))?;
            // `Busy` is temporary and the agent retries, so it is not reported as an error.
            return if e.kind() == Kind::Busy { Ok(()) } else { Err(e) };
        }
    };
    let mut heard = Instant::now();
    let served = line.listen(Some(silence(is_far)), |Json(said)| {
        heard = Instant::now();
        match said {
            Said::Renew(at) => {
                let lease = lease(is_far, leads_for());
                if is_far && lease.is_zero() {
                    // The leader's lease has expired. Disconnect, so that the agent searches for the current
                    // leader.
                    outbox.close();
                }
                outbox.send(Json(Ok(Told::Renewed(at, lease))));
            }
            Said::Ended(ended) => workers.report(id, Event::Ended(ended)),
            Said::Gone => workers.report(id, Event::Gone),
            Said::Serving(serving) => workers.serves(id, serving),
            Said::InUse(in_use) => workers.uses(id, in_use),
        }
    });
    // Close the outbox before the agent's attempts can be reassigned, so that the agent receives no further
    // commands.
    outbox.close();
    // An agent that closed the connection may have done so while this process was paused, so its full grace
    // period starts now.
    let is_silent = served.as_ref().is_err_and(|e| e.kind() == Kind::TimedOut);
    workers.part(id, if is_silent { heard } else { Instant::now() });
    served
}

type Words = Outbox<Json<Answer>>;

fn join(workers: &Workers, line: &Line, lease: Duration) -> Result<(u64, Words)> {
    let Json(about) = line.receive::<Json<About>>()?;
    if about.name.is_empty() || about.name.contains(['/', '\0']) {
        return Err(Error::new(
            Kind::Invalid,
            format!("invalid agent name {:?}: it must be usable as a directory name", about.name),
        ));
    }
    if lease.is_zero() {
        return Err(Error::new(Kind::Busy, "this node may no longer be the leader"));
    }
    let outbox = line.outbox()?;
    let (is_far, measures) = (line.is_remote(), about.measures);
    let id = workers.join(about, is_far, line.ends(), || {
        outbox.send(Json(Ok(Told::Welcome(lease))));
        if measures {
            outbox.send(Json(Ok(Told::Measure)));
        }
        Arc::new(Agent { outbox: outbox.clone(), is_far })
    })?;
    Ok((id, outbox))
}

/// Executes tasks by sending commands to a connected agent. Dropping it tells a colocated agent to exit; a
/// remote agent waits for the next leader instead.
///
/// Only a few messages per task slot may be queued at a time, because a full outbox closes the connection.
struct Agent {
    outbox: Words,
    is_far: bool,
}

impl Agent {
    fn tell(&self, told: Told) {
        self.outbox.send(Json(Ok(told)));
    }
}

impl Executor for Agent {
    fn start(&self, task: &Task) -> Result<()> {
        self.tell(Told::Start(Box::new(task.clone())));
        Ok(())
    }

    fn stop(&self, attempt: Attempt, how: Stop) -> Result<()> {
        self.tell(Told::Stop(attempt, how));
        Ok(())
    }

    fn recorded(&self, attempt: Attempt) {
        self.tell(Told::Recorded(attempt));
    }
}

impl Remote for Agent {
    fn route(&self, routes: Routes) {
        self.tell(Told::Services(routes));
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        if !self.is_far {
            self.tell(Told::Leave);
        }
    }
}
