//! Tests of the whole crate. They replace the node with an in-memory `Fabric` from the `model` module.
//!
//! Some tests call `Fs` directly. Others use a real kernel mount from the `live` module. The modules `random`
//! and `tree` compare random operations with a simple reference implementation. Each of the other modules
//! covers one feature. This file holds the shared helpers.

mod caches;
mod crash_recovery;
mod fake_kernel;
mod inline_data;
mod interrupts;
pub(crate) mod live;
mod model;
mod names;
mod page_cache;
mod privileges;
mod protocol_features;
mod random;
mod sealed;
mod slow;
mod tmpfile;
mod tree;

use std::path::Path;
use std::sync::Arc;

use kos_types::{Cred, Fabric, FileKind, Ino, ROOT, Result, XattrMode, xattr};

use crate::arena::Arena;
use crate::fs::{Caller, Fs};
use live::LiveMount;
use model::ModelFabric;

/// Creates a separate shared-memory arena for one test.
fn arena() -> Arc<Arena> {
    Arena::new().expect("arena")
}

/// Creates an in-memory stand-in for the node, and a filesystem on top of it. Tests call this filesystem
/// directly, without the kernel.
fn unmounted() -> (Arc<ModelFabric>, Fs<ModelFabric>) {
    let model = Arc::<ModelFabric>::default();
    (Arc::clone(&model), Fs::new(model, Vec::new(), arena()))
}

/// Returns a caller with root's credentials.
fn root() -> Caller {
    Caller { cred: Cred { uid: 0, gid: 0 }, pid: std::process::id() }
}

fn create(fs: &Fs<impl Fabric>, name: &str) -> Ino {
    let caller = root();
    let name = (ROOT, name.as_bytes());
    let ino = fs.create(name, FileKind::File, (0o644, 0, 0), caller, b"").expect("create").ino;
    fs.looked_up(ino);
    ino
}

/// Pins a file in RAM. Tests use this to make small writes go to stripes, instead of being stored inline in
/// the metadata.
fn pin_in_ram(fs: &Fs<ModelFabric>, ino: Ino) {
    for (name, value) in [(xattr::DURABILITY, "memory"), (xattr::PIN, "ram")] {
        fs.set_xattr(ino, name, (value.as_bytes(), XattrMode::Any), 0).expect("setxattr");
    }
}

/// Reads a range of a file. The buffer is pre-filled with a pattern to expose bytes that the read leaves
/// unset.
fn read(fs: &Fs<ModelFabric>, ino: Ino, off: u64, len: usize) -> Result<Vec<u8>> {
    let mut out = vec![0xa5; len];
    let read = fs.read(ino, 0, off, &mut out)?.fill(&mut out);
    out.truncate(read);
    Ok(out)
}

/// A seeded xorshift64* random number generator.
pub(crate) struct Rng(u64);

impl Rng {
    /// Seeds the generator from `KOS_SEED` if it is set, otherwise from the argument. Prints the seed so that
    /// a failure can be reproduced.
    pub(crate) fn seeded(default_seed: u64) -> Self {
        let seed =
            std::env::var("KOS_SEED").map_or(default_seed, |seed| seed.parse().expect("KOS_SEED: a number"));
        eprintln!("KOS_SEED={seed}");
        Self::from_seed(seed)
    }

    pub(crate) const fn from_seed(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Derives a second generator from this one.
    fn split(&mut self) -> Self {
        Self(self.next() | 1)
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Returns a random number in `0..n`.
    pub(crate) fn below(&mut self, n: usize) -> usize {
        ((self.next() >> 11) % n as u64) as usize
    }

    pub(crate) fn bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| (self.next() >> 32) as u8).collect()
    }
}

/// Creates or overwrites a file with `data`.
fn put(path: &Path, data: &[u8]) {
    std::fs::write(path, data).expect("write");
}
