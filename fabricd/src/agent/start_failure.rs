//! Keeps the details of a failed start private. They can quote the job's command line and paths, and every user can read
//! the reason for a job's end.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use kos_kernels::Ended;
use kos_types::START_FAILURE;

/// The exit status of an attempt whose program or interpreter does not exist.
const NOT_FOUND: i32 = 127;

/// Whether the attempt's sandbox has reported why it could not start the program. An attempt without a duration never had
/// a sandbox, so its reason describes only the machine.
pub(super) fn has_details(ended: &Ended) -> bool {
    ended.reason.starts_with("cannot start") && ended.lasted_ms.is_some()
}

/// Moves the details to the job's `stderr`. `uid` is the job's owner. This function waits for the mount.
pub(super) fn hide_details(mut ended: Ended, mount: &Path, uid: u32) -> Ended {
    if has_details(&ended) {
        let job = ended.attempt.job;
        let line = format!("kosfs: {}\n", ended.reason.replace(char::is_control, " "));
        let place = match append(&mount.join(format!("jobs/{job}/stderr")), uid, &line) {
            Ok(()) => "its stderr",
            Err(e) => {
                kos_types::log!(
                    "fabricd: agent: cannot write to the stderr of job {job}: {e}; {}",
                    line.trim_end()
                );
                "the log of its machine"
            }
        };
        let kind = if ended.exit == NOT_FOUND { ", because a file is missing" } else { "" };
        ended.reason = format!("{START_FAILURE}{kind}; {place} has the details");
    }
    ended
}

/// The job's owner may have replaced the file, for example with a link to another user's file.
fn append(path: &Path, uid: u32, line: &str) -> io::Result<()> {
    let mut file =
        File::options().append(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)?;
    let found = file.metadata()?;
    if !found.is_file() || found.uid() != uid {
        return Err(io::Error::other("the file has been replaced"));
    }
    file.write_all(line.as_bytes())?;
    file.sync_data()
}
