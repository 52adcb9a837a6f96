//! Coverage-guided fuzz targets for the parsers, the encodings and the metadata logic.
//!
//! Each target accepts arbitrary bytes from libFuzzer and panics if an invariant is violated. All targets
//! share this binary, and `KOS_FUZZ` selects one from `TARGETS`. The modules `input` and `fs` are shared
//! helpers.
#![no_main]

mod extents;
mod fs;
mod fuse;
mod input;
mod lz4;
// The FUSE protocol module of the `kos-fuse` crate, included by its path. Depending on that crate instead
// would pull in `fuser`, and enlarge the build by a third.
#[path = "../../../fuse/src/backend/protocol/mod.rs"]
mod protocol;
mod records;
mod shard;
mod spec;
mod stripe;
mod wire;
mod xattr;

use std::sync::LazyLock;

type Target = fn(&[u8]);

/// All fuzz targets by name. Keep one per line, because run.sh extracts the names from this list.
const TARGETS: [(&str, Target); 9] = [
    ("records", records::run),
    ("shard", shard::run),
    ("stripe", stripe::run),
    ("lz4", lz4::run),
    ("xattr", xattr::run),
    ("extents", extents::run),
    ("spec", spec::run),
    ("wire", wire::run),
    ("fuse", fuse::run),
];

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let name = std::env::var("KOS_FUZZ").unwrap_or_default();
    let found = TARGETS.iter().find(|(known, _)| *known == name);
    found.unwrap_or_else(|| panic!("KOS_FUZZ={name:?} names no target")).1
});

libfuzzer_sys::fuzz_target!(|data: &[u8]| TARGET(data));
