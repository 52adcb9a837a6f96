//! Agents as the daemon has them: workers behind a connection. That it ends says nothing yet of what an agent runs: it may come
//! back to it. One beside the daemon has lost that when its lock is free, one of another machine when its lease is over: the
//! agent's launcher has stopped it by then.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_kernels::{Attempt, Event, Executor, Stop, Task};
use kos_rpc::{Line, Outbox};
use kos_types::{Error, Kind, Result};

use super::agent_protocol::{About, Answer, Json, Routes, Said, Told, lease, silence};
use super::workers::{Remote, Workers};

/// Serve an agent's connection until it ends; the first that it says is its [`About`]. `leads_for` says for how long no other
/// machine can lead.
///
/// # Errors
/// Why it was not let in, or how it was lost.
pub fn serve(workers: &Workers, line: &Line, leads_for: &dyn Fn() -> Duration) -> Result<()> {
    let is_far = line.is_remote();
    let (id, outbox) = match join(workers, line, lease(is_far, leads_for())) {
        Ok(joined) => joined,
        Err(e) => {
            line.send(&Json(Answer::Err((e.kind(), e.to_string()))))?;
            // It tries again until there is room for it.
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
                    // It looks for whoever leads now.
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
    // Before others are given its attempts: it is told nothing more.
    outbox.close();
    // One that hung up may have done so as this process stood still: it has all its time to come back.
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

/// The executor of what an agent runs. When it is dropped, the agent ends, but for one on another machine: that waits for
/// the next daemon. No more waits to be sent than a few words for each of its slots: an outbox that is full would end the
/// connection.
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
