//! Parses the options of a service: a long-running program that listens on a port. Each instance is a task.

use alloc::format;
use core::net::SocketAddr;

use kos_types::Sandbox;
use kos_types::units;

use super::error::{SpecError, spec_error};
use super::fields::{Service, Spec};
use super::tree::SpecItem;
use crate::job::sched::Preempt;

/// The keys that make a job a service.
pub(super) const KEYS: [&str; 7] =
    ["port", "health", "copies", "listen", "drain", "health_timeout", "startup"];
/// The highest port for `listen`. kosfs assigns the higher ports to services itself.
const LISTEN_PORT_MAX: u16 = 60_999;
/// The maximum number of instances of a service. The number is limited because every machine receives the
/// list of all instances.
pub const INSTANCES_MAX: u32 = 64;
const PATH_BYTES_MAX: usize = 1024;

/// Applies one of [`KEYS`] to `spec`.
pub(super) fn set(spec: &mut Spec, key: &str, item: &SpecItem) -> Result<(), SpecError> {
    let service = spec.service.get_or_insert(Service::DEFAULT);
    let seconds = || units::seconds(item.as_word()?).map_err(|why| item.error(format!("{key}={why}")));
    match key {
        // The cast is safe because the value is at most `u16::MAX`.
        "port" => service.port = item.as_number(1..=u16::MAX.into())? as u16,
        "copies" => service.instances = item.as_number(1..=INSTANCES_MAX)?,
        "drain" => service.drain_secs = seconds()?,
        "health_timeout" => service.health_timeout_secs = seconds()?,
        "startup" => service.startup_secs = seconds()?,
        "listen" => {
            let address = item.as_word()?.parse::<SocketAddr>().ok();
            let address = address.filter(|address| (1..=LISTEN_PORT_MAX).contains(&address.port()));
            let why = format!(
                "listen: expected an address such as 0.0.0.0:8000, with a port up to {LISTEN_PORT_MAX}"
            );
            service.listen = Some(address.ok_or_else(|| item.error(why))?);
        }
        _ => {
            let path = item.as_text()?;
            let is_path = path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic());
            if !is_path || path.len() > PATH_BYTES_MAX {
                let why =
                    format!("health: expected a URL path of at most {PATH_BYTES_MAX} bytes, such as /ready");
                return Err(item.error(why));
            }
            service.health = Some(path.into());
        }
    }
    Ok(())
}

/// Checks that a service's options are compatible with the job's other settings. Also gives the job one task
/// per service instance. `line` is the line number to report in errors. It is the line of the first service
/// option.
pub(super) fn finalize(spec: &mut Spec, line: usize) -> Result<(), SpecError> {
    let Some(Service { port, listen, .. }) = spec.service else { return Ok(()) };
    let is_program = spec.kernel.is_none() && !spec.names_wasm() && spec.actor.is_none();
    let why = if port == 0 {
        "`health` and `copies` apply only to services, as do the other service keys: add the port \
         that the program listens on, such as port = 8000"
    } else if !is_program || spec.sandbox == Some(Sandbox::Light) {
        "`port` needs a native program in the full sandbox: it cannot be used with kernels, actors or WebAssembly"
    } else if spec.array.is_some() || spec.ranks.is_some() || spec.gang {
        "a service cannot have `array`, `ranks` or `gang`: use copies = COUNT to run several replicas"
    } else if spec.network && listen.is_some_and(|address| address.port() == port) {
        "with network = true, the program itself occupies `port` on its machine: use another port in `listen`"
    } else if spec.slurm.is_some() {
        "a service cannot use #SBATCH lines: write its options in #KOS lines"
    } else {
        // Never preempt a service by suspending it, because a suspended instance cannot respond to its
        // clients.
        if spec.preempt == Preempt::Freeze {
            spec.preempt = Preempt::Never;
        }
        return Ok(());
    };
    Err(spec_error(line, why))
}
