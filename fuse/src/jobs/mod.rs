//! What the mount knows of jobs: what may be dropped into their tree, the files being dropped, the texts made from their
//! records, and what a running job may change.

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
