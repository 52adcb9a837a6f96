//! The options of a service: a long-running program that listens on a port. Each instance is a task.

use alloc::format;
use alloc::string::String;

use kos_types::Sandbox;

use super::array::Array;
use super::error::{SpecError, spec_error};
use super::fields::Spec;
use super::tree::SpecItem;
use crate::job::sched::Preempt;

/// The keys that make a job a service.
pub(super) const KEYS: [&str; 3] = ["port", "health", "copies"];
/// The maximum number of instances of a service. The number is limited because every machine receives the
/// list of all instances.
pub const INSTANCES_MAX: u32 = 64;
const PATH_BYTES_MAX: usize = 1024;

/// The options of a service job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The port on which each instance listens, inside its own network namespace.
    pub port: u16,
    /// The URL path of the HTTP health check. Without one, an instance is healthy if it accepts connections.
    pub health: Option<String>,
    /// The number of instances to run.
    pub instances: u32,
}

/// Applies one of [`KEYS`] to `spec`.
pub(super) fn set(spec: &mut Spec, key: &str, item: &SpecItem) -> Result<(), SpecError> {
    let service = spec.service.get_or_insert(Service { port: 0, health: None, instances: 1 });
    match key {
        // The cast is safe because the value is at most `u16::MAX`.
        "port" => service.port = item.as_number(1..=u16::MAX.into())? as u16,
        "copies" => service.instances = item.as_number(1..=INSTANCES_MAX)?,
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
    let Some(Service { port, instances, .. }) = spec.service else { return Ok(()) };
    let is_program = spec.kernel.is_none() && !spec.names_wasm() && spec.actor.is_none();
    let why = if port == 0 {
        "`health` and `copies` apply only to services: add the port that the program listens on, such as port = 8000"
    } else if !is_program || spec.sandbox != Sandbox::Full {
        "`port` needs a native program in the full sandbox: it cannot be used with kernels, actors or WebAssembly"
    } else if spec.array != Array::ONE || spec.ranks.is_some() || spec.gang {
        "a service cannot have `array`, `ranks` or `gang`: use copies = COUNT to run several replicas"
    } else if spec.slurm.is_some() {
        "a service cannot use #SBATCH lines: write its options in #KOS lines"
    } else {
        spec.array = Array { count: instances, at_once: instances, ..Array::ONE };
        // Never freeze a service, because a frozen instance cannot respond to its clients.
        if spec.preempt == Preempt::Freeze {
            spec.preempt = Preempt::Never;
        }
        return Ok(());
    };
    Err(spec_error(line, why))
}
