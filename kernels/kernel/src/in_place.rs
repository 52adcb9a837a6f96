//! Keeps a restarted task from applying a kernel to the same data twice.
//!
//! Before an attempt modifies a file that the kernel also reads, it leaves a link in the job's directory. The link's target
//! is the attempt's number. The filesystem commits the link before any data that is written later.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use crate::KernelError;

/// An attempt of a task whose kernel modifies a file in place.
pub(crate) struct InPlaceUpdate {
    link: PathBuf,
    attempt: PathBuf,
}

impl InPlaceUpdate {
    /// Fails if an earlier attempt has begun to modify `file`. Returns `None` outside a kernel job.
    /// A script that runs a kernel may well recreate the file in each attempt.
    pub(crate) fn check(file: &str) -> Result<Option<Self>, KernelError> {
        let job = env::var_os("KOS_RESULT").zip(env::var_os("KOS_ATTEMPT"));
        let Some((result, attempt)) = job.filter(|_| env::var_os("KOS_DEVICE").is_some()) else {
            return Ok(None);
        };
        let task = env::var("KOS_TASK").unwrap_or_else(|_| "0".to_owned());
        let link = Path::new(&result).with_file_name(format!("modified-{task}"));
        let update = Self { link, attempt: attempt.into() };
        match fs::read_link(&update.link) {
            Ok(earlier) => Err(KernelError::new(format!(
                "attempt {} was interrupted while it modified {file} in place, so running the kernel again would give \
                 a wrong result; restore the file, and submit the job again",
                earlier.display()
            ))),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Some(update)),
            Err(e) => Err(update.error(&e)),
        }
    }

    pub(crate) fn begin(&self) -> Result<(), KernelError> {
        symlink(&self.attempt, &self.link).map_err(|e| self.error(&e))
    }

    fn error(&self, e: &io::Error) -> KernelError {
        KernelError::new(format!("{}: {e}", self.link.display()))
    }
}
