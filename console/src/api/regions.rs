//! `/api/regions`: lists the files in a directory under `mem/`, with their storage policies.

use crate::response::{HttpError, HttpResult};
use crate::source::{MountAccess, MountDirectory};
use rustix::fs::{FileType, lgetxattr};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BinaryHeap};
use std::ffi::OsStr;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use utoipa::{IntoParams, ToSchema};

const NAMES_MAX: usize = 200;
/// The extended attributes that a listing reports, without their `user.kos.` prefix.
const POLICY_XATTRS: [&str; 7] = ["durability", "ec", "pin", "seal", "type", "consistency", "copies"];
/// The buffer size for an attribute value. It is large because `user.kos.copies` has one line per machine.
const VALUE_BYTES_MAX: usize = 8 << 10;

#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListingParams {
    /// A directory relative to `/kos/mem`, such as `models/llama`. Symbolic links are not followed.
    dir: String,
    /// Return only names that sort after this name.
    after: String,
}

/// One page of directory entries, sorted by name.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Regions {
    regions: Vec<Region>,
    /// The value to pass as `after` for the next page, or null on the last page.
    next: Option<String>,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Region {
    name: String,
    /// `file`, `directory`, `link` or `other`.
    kind: &'static str,
    bytes: u64,
    uid: u32,
    /// The modification time, in Unix seconds.
    modified: i64,
    /// The entry's `user.kos.*` attributes, if you have permission to read them.
    policy: BTreeMap<String, String>,
}

impl Regions {
    pub(super) fn of(source: &MountAccess, params: &ListingParams) -> HttpResult<Self> {
        if params.dir.split('/').any(|part| part == "..") || params.dir.contains('\0') {
            return Err(HttpError::bad_request(
                "The parameter dir must be a path relative to /kos/mem, without `..` or NUL bytes.",
            ));
        }
        let path = format!("mem/{}", params.dir);
        let dir = source.dir(&path).map_err(|why| match Errno::from_io_error(&why) {
            Some(Errno::LOOP | Errno::NOTDIR | Errno::NAMETOOLONG) => HttpError::bad_request(format!(
                "{path} is not a directory, or its path contains a symbolic link."
            )),
            _ => HttpError::for_object(&format!("directory {path}"), why),
        })?;
        // Collect one page of names in a heap, and discard the names that sort after that page. This bounds
        // memory use even for a huge directory.
        let mut first = BinaryHeap::new();
        for name in dir.names()? {
            let name = name?;
            let shown = name.to_string_lossy().into_owned();
            if shown > params.after {
                first.push((shown, name));
            }
            if first.len() > NAMES_MAX + 1 {
                first.pop();
            }
        }
        let mut names = first.into_sorted_vec();
        let next = names.get(NAMES_MAX).map(|_| names[NAMES_MAX - 1].0.clone());
        names.truncate(NAMES_MAX);
        let regions = names.iter().filter_map(|(_, name)| Region::of(&dir, name).transpose());
        let regions = regions
            .collect::<io::Result<_>>()
            .map_err(|why| HttpError::for_object(&format!("directory {path}"), why))?;
        Ok(Self { regions, next })
    }
}

impl Region {
    fn of(dir: &MountDirectory, name: &OsStr) -> io::Result<Option<Self>> {
        let Some(found) = dir.stat(name)? else { return Ok(None) };
        let kind = match FileType::from_raw_mode(found.st_mode) {
            FileType::RegularFile => "file",
            FileType::Directory => "directory",
            FileType::Symlink => "link",
            _ => "other",
        };
        // Read the attributes by path, without opening the file. If another mount is writing the file, an
        // open could make that mount give up its lease (its permission to buffer writes).
        let path = Path::new(&format!("/proc/self/fd/{}", dir.0.as_raw_fd())).join(name);
        let attribute = |key: &str| {
            let mut value = [0; VALUE_BYTES_MAX];
            let length = lgetxattr(&path, format!("user.kos.{key}"), &mut value[..])
                .ok()
                .filter(|&length| length > 0)?;
            Some((key.to_owned(), String::from_utf8_lossy(&value[..length]).trim_end().to_owned()))
        };
        Ok(Some(Self {
            name: name.to_string_lossy().into_owned(),
            kind,
            bytes: found.st_size.unsigned_abs(),
            uid: found.st_uid,
            modified: found.st_mtime,
            policy: POLICY_XATTRS.into_iter().filter_map(attribute).collect(),
        }))
    }
}
