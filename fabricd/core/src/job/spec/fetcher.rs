//! Parses the job file of a fetcher, an internal job that transfers a directory's files to or from remote
//! storage.

use alloc::format;
use alloc::string::String;

use super::error::SpecError;
use super::tree::SpecItem;
use super::{Spec, keys};

/// The maximum number of tasks in a fetcher job, which transfers files to or from remote storage.
const TASKS_MAX: u32 = 64;
/// The memory limit of each task. It is several times the size of a fetcher's buffers.
const MEM_BYTES: u64 = 1 << 30;

pub(super) fn set(spec: &mut Spec, table: &[(String, SpecItem)]) -> Result<(), SpecError> {
    for (key, item) in table {
        match key.as_str() {
            "upstream" => {
                let path = item.as_text()?;
                if !path.starts_with('/') || path.split('/').any(|name| name == "..") {
                    return Err(
                        item.error("upstream: expected a path below the mount point, such as /mem/data")
                    );
                }
                spec.upstream = Some(path.into());
            }
            "array" => {
                item.as_number(1..=TASKS_MAX)?;
                keys::set(spec, key, item)?;
            }
            _ => return Err(item.error(format!("{key}: this key cannot be used with `upstream`"))),
        }
    }
    (spec.network, spec.mem_bytes) = (true, Some(MEM_BYTES));
    Ok(())
}
