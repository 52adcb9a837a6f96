//! The error type of the Slurm-compatible commands, and printing errors in Slurm's format.

use std::io::Write;

use crate::cli::Failure;

/// The error message of a Slurm command, which is printed after the command's name.
pub(super) struct SlurmError(pub(super) String);

impl From<String> for SlurmError {
    fn from(why: String) -> Self {
        Self(why)
    }
}

impl From<&str> for SlurmError {
    fn from(why: &str) -> Self {
        Self(why.to_owned())
    }
}

impl From<Failure> for SlurmError {
    fn from(failure: Failure) -> Self {
        Self(format!("error: {}", failure.message))
    }
}

impl From<std::io::Error> for SlurmError {
    fn from(error: std::io::Error) -> Self {
        Self(format!("error: {error}"))
    }
}

pub(super) type SlurmResult<T = ()> = Result<T, SlurmError>;

/// Prints an error to stderr, prefixed with the command's name. Write errors are ignored.
pub(super) fn print_slurm_error(name: &str, why: &str) {
    let _ignored = std::io::stderr().write_all(format!("{name}: {why}\n").as_bytes());
}
