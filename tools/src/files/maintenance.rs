//! Begins and ends a machine's maintenance through the control file, for `kos maintenance` and `scontrol`.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use kos_types::admin::{MAINTENANCE_FILE, NONE, REASON_BYTES_MAX};
use kos_view::stop;
use serde_json::Value;

use crate::cli::{Failure, Outcome};

/// The seconds after which a maintenance ends, if it does.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Expiry(pub(crate) Option<u64>);

pub(crate) fn find_machine(status: &Value, name: &str) -> Outcome<String> {
    match &stop::machines_named(status, name)[..] {
        [machine] => Ok(machine.clone()),
        [] => Err(Failure::new(format!(
            "no machine named {name:?} stores data or runs jobs; `kos status` lists the machines"
        ))),
        several => {
            Err(Failure::new(format!("{name} matches several machines; use one of: {}", several.join(", "))))
        }
    }
}

pub(crate) fn begin(mount: &Path, machine: &str, Expiry(secs): Expiry, reason: &str) -> Outcome<()> {
    if reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
        return Err(Failure::new(format!("the reason must be one line of at most {REASON_BYTES_MAX} bytes")));
    }
    send(
        mount,
        &format!(
            "begin {machine} {} {reason}",
            secs.map_or_else(|| NONE.to_owned(), |secs| secs.to_string())
        ),
    )
}

pub(crate) fn end(mount: &Path, machine: &str) -> Outcome<()> {
    send(mount, &format!("end {machine}"))
}

fn send(mount: &Path, command: &str) -> Outcome<()> {
    let path = mount.join(MAINTENANCE_FILE);
    let sent =
        File::options().write(true).open(&path).and_then(|mut file| file.write_all(command.as_bytes()));
    sent.map_err(|error| Failure::io("write to", &path, &error))
}
