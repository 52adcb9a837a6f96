//! The mount's state and rules for jobs. The file operations that use them are in the `fs` module.
//!
//! A user submits a job by writing a file into `jobs/`. `tree` defines which files are accepted: a job file
//! must belong to its submitter and be writable by nobody else. `drops` tracks the file until its last close,
//! and `left` for a few seconds afterwards. `files` and `status` generate the virtual files in a job's
//! directory. For running jobs, `confined` restricts attribute changes, and `outputs` protects output files
//! from truncation.

mod confined;
mod drops;
mod files;
mod left;
mod outputs;
pub(crate) mod status;
mod tree;

pub(crate) use self::confined::{CONFINE, Confined};
pub(crate) use self::drops::{Dropped, Drops, Verdict};
pub(crate) use self::files::{COOKIE_BASE, JobFile, file_of};
pub(crate) use self::left::KEPT;
pub(crate) use self::outputs::{Outputs, is_output};
pub use self::status::{found_table, jobs_table};
pub(crate) use self::tree::{
    check_file, check_name, check_place, is_ignored, is_ours, names_ttl, not_permitted,
};
