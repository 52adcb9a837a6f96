//! Tests of sealed files, whose contents and size are immutable.
//!
//! The `rules` module checks which operations are forbidden and allowed on a sealed file. The `cache` module
//! checks the copies of sealed files that a node keeps in RAM. It also tests FUSE passthrough, which lets the
//! kernel read those copies directly. The passthrough tests are skipped before Linux 6.9.

mod cache;
mod rules;

use std::path::Path;

use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;

fn set(path: &Path, name: &str, value: &str) -> Result<(), Errno> {
    setxattr(path, name, value.as_bytes(), XattrFlags::empty())
}

fn get(path: &Path, name: &str) -> String {
    let mut value = [0; 64];
    let len = getxattr(path, name, &mut value).expect("getxattr");
    String::from_utf8(value[..len].to_vec()).expect("text")
}
