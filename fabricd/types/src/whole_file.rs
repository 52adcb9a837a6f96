//! Small files that only their owner reads, there whole or not at all.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::thread::gettid;

use crate::make_dir;

/// Write one, in a directory that is made where it is missing. It is on stable storage when this returns.
///
/// # Errors
/// When it cannot be written; then what was there before still is.
pub fn write(dir: &Path, name: &str, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    if !dir.exists() {
        make_dir(dir)?;
    }
    // Several processes of a machine write some of them, and none is to meet another one's draft.
    let draft = dir.join(format!("{name}.{}.new", gettid().as_raw_nonzero()));
    let mut file = File::options().create(true).truncate(true).write(true).mode(0o600).open(&draft)?;
    let written = file.write_all(bytes.as_ref()).and_then(|()| file.sync_all());
    if let Err(e) = written.and_then(|()| fs::rename(&draft, dir.join(name))) {
        // The first error is the one to tell.
        drop(fs::remove_file(draft));
        return Err(e);
    }
    File::open(dir)?.sync_all()
}

/// What was to be removed is gone: also where it was before.
///
/// # Errors
/// Why it is still there.
pub fn gone(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_writers_at_the_same_time_each_leaves_a_whole_file() {
        let dir = std::env::temp_dir().join(format!("kos-whole-{}", std::process::id()));
        write(&dir, "file", "1").expect("writes");
        std::thread::scope(|scope| {
            for len in 1..=4 {
                let dir = &dir;
                scope.spawn(move || {
                    for _ in 0..20 {
                        write(dir, "file", len.to_string().repeat(len)).expect("writes");
                        let text = fs::read_to_string(dir.join("file")).expect("reads");
                        assert!(["1", "22", "333", "4444"].contains(&text.as_str()), "{text:?}");
                    }
                });
            }
        });
        fs::remove_file(dir.join("file")).and_then(|()| fs::remove_dir(dir)).expect("no draft is left");
    }
}
