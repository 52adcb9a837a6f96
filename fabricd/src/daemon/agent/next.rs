//! What an agent becomes once it runs nothing: `kos` leaves a command line in a file, so that an upgrade ends no job.

use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

/// Become it, if the file is there. It has the program and its arguments, with a zero between each two.
pub(super) fn take(file: &Path) {
    let line = match fs::read(file).and_then(|line| fs::remove_file(file).map(|()| line)) {
        Ok(line) => line,
        Err(e) if e.kind() == ErrorKind::NotFound => return,
        Err(e) => return kos_types::log!("fabricd: agent: {}: {e}", file.display()),
    };
    let mut words = line.split(|byte| *byte == 0).map(OsStr::from_bytes);
    let program = words.next().unwrap_or_default();
    let failed = Command::new(program).arg0("fabricd").args(words).exec();
    kos_types::log!("fabricd: agent: {}: {failed}", program.display());
}
