//! The mount's state and rules for jobs. The file operations that use them are in the `fs` module.
//!
//! A user submits a job by writing a file into `jobs/`. The submodules are:
//! - `tree`: decides which files are accepted. A job file must belong to its submitter and be writable by
//!   nobody else.
//! - `submissions`: tracks a job file until its last close.
//! - `recent`: remembers the file for a few seconds after that.
//! - `files` and `status`: generate the virtual files in a job's directory.
//! - `confined`: restricts which attributes a running job may change.
//! - `outputs`: protects a running job's output files from truncation.

mod confined;
mod files;
mod outputs;
mod recent;
pub(crate) mod status;
mod submissions;
mod tree;

pub(crate) use self::confined::{CONFINE, ConfinedJobs};
pub(crate) use self::files::{COOKIE_BASE, JobFile, file_of};
pub(crate) use self::outputs::{OutputHandles, is_output};
pub(crate) use self::recent::SUBMITTED_TTL;
pub use self::status::{jobs_table, search_table};
pub(crate) use self::submissions::{AcceptedJob, PendingSubmission, PendingSubmissions, SubmitVerdict};
pub(crate) use self::tree::{
    check_create, check_file, check_name, is_shared_job_dir, is_temporary_name, names_ttl, not_permitted,
    own_link_name,
};
