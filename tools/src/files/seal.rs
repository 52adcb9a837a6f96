//! `kos seal` and `kos unseal`: set or remove the `user.kos.seal` attribute of files. A failure is reported,
//! and the remaining paths are still processed.

use crate::cli::progress::{Progress, Unit};
use crate::cli::{self, Exit, Outcome, print_error, print_line};
use crate::files::beneath::{self, by_descriptor};
use crate::files::links::{Target, Tree};
use crate::files::skipped::{OTHER_FILESYSTEM, Skipped};
use kos_types::limits::SEAL_BATCH_MAX;
use kos_types::xattr;
use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};
use rustix::io::Errno;
use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, DirEntry, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub(crate) const SEAL: &str = "user.kos.seal";

struct SealWalker {
    seals: bool,
    recursive: bool,
    done: u64,
    failed: u64,
    progress: Progress,
    skipped: Skipped,
    /// The device and inode numbers of the files that were reached through links.
    linked: HashSet<(u64, u64)>,
}

pub(crate) fn run(args: &cli::Seal, seals: bool) -> Outcome {
    let progress = Progress::new(if seals { "sealing" } else { "unsealing" }, Unit::Items("files"));
    let mut walker = SealWalker {
        seals,
        recursive: args.recursive,
        done: 0,
        failed: 0,
        progress,
        skipped: Skipped::default(),
        linked: HashSet::new(),
    };
    for path in &args.paths {
        walker.path(path);
    }
    walker.progress.clear();
    if args.recursive {
        let word = if seals { "sealed" } else { "unsealed" };
        print_line(format_args!("{word}: {} files", walker.done));
    }
    Ok(if walker.failed == 0 { Exit::Done } else { Exit::Failed })
}

impl SealWalker {
    fn path(&mut self, path: &Path) {
        match fs::metadata(path) {
            Ok(kind) if kind.is_dir() && self.recursive => self.walk(path),
            Ok(kind) if kind.is_dir() => self.fail(path, "is a directory; add -r to include the files in it"),
            Ok(_) => self.count(path, self.file(path)),
            Err(e) => self.fail(path, &e.to_string()),
        }
    }

    /// Processes all files under `top` recursively, and the files to which its symbolic links lead.
    fn walk(&mut self, top: &Path) {
        let (anchor, tree) = match beneath::anchor(top).and_then(|anchor| Ok((anchor, Tree::new(top)?))) {
            Ok(opened) => opened,
            Err(e) => return self.fail(top, &e.to_string()),
        };
        let mut dirs = vec![top.to_path_buf()];
        while let Some(dir) = dirs.pop() {
            match beneath::directory(&anchor, dir.strip_prefix(top).unwrap_or(&dir))
                .and_then(|short| Ok((fs::read_dir(&*short)?.collect::<io::Result<Vec<_>>>()?, short)))
            {
                Ok((entries, short)) => {
                    let mut files = Vec::new();
                    entries.iter().for_each(|entry| self.entry(&tree, (&dir, entry), &mut dirs, &mut files));
                    self.change_all((&dir, &short), &files);
                }
                Err(e) => self.fail(&dir, &e.to_string()),
            }
        }
    }

    fn entry(
        &mut self,
        tree: &Tree,
        (dir, entry): (&Path, &DirEntry),
        dirs: &mut Vec<PathBuf>,
        files: &mut Vec<OsString>,
    ) {
        let shown = dir.join(entry.file_name());
        match entry.file_type() {
            Ok(kind) if kind.is_dir() && entry.metadata().is_ok_and(|found| found.dev() != tree.device) => {
                self.skip(&shown, OTHER_FILESYSTEM);
            }
            Ok(kind) if kind.is_dir() => dirs.push(shown),
            Ok(_) if self.seals && is_lock_file(&entry.path()) => {
                self.skip(&shown, "it is an empty lock file")
            }
            Ok(kind) if kind.is_file() => files.push(entry.file_name()),
            Ok(kind) if kind.is_symlink() => match tree.follow(&entry.path()) {
                Ok(Target::File(file)) if self.linked.insert((tree.device, file.metadata.ino())) => {
                    self.count(&shown, self.file(&by_descriptor(&file.pinned)));
                }
                Ok(Target::File(_) | Target::Inside) => (),
                Ok(Target::Skipped(why)) => self.skip(&shown, why),
                Err(e) => self.fail(&shown, &e.to_string()),
            },
            Ok(_) => self.skip(&shown, "it is a special file"),
            Err(e) => self.fail(&shown, &e.to_string()),
        }
    }

    fn skip(&mut self, path: &Path, why: &str) {
        self.progress.clear();
        self.skipped.add(path, why);
    }

    /// Seals or unseals files of one directory. A batch that the mount refuses is repeated file by file.
    /// Messages call the directory `shown`.
    fn change_all(&mut self, (shown, dir): (&Path, &Path), files: &[OsString]) {
        // Only kosfs has `user.kos.names`. The flag `REPLACE` keeps another filesystem from storing the list of names.
        let uses_batches = self.seals && getxattr(dir, xattr::NAMES, &mut [0_u8; 16]).is_ok();
        let mut needs_sync = false;
        for batch in files.chunks(SEAL_BATCH_MAX) {
            let names = batch.join("/".as_ref());
            if uses_batches
                && setxattr(dir, xattr::SEAL_ENTRIES, names.as_encoded_bytes(), XattrFlags::REPLACE).is_ok()
            {
                needs_sync = true;
                self.done += batch.len() as u64;
                self.progress.update(self.done, 0);
            } else {
                for name in batch {
                    // The file may have been replaced by a link since the listing.
                    let done =
                        beneath::pin(&dir.join(name)).and_then(|file| self.file(&by_descriptor(&file)));
                    self.count(&shown.join(name), done);
                }
            }
        }
        if needs_sync && let Err(e) = File::open(dir).and_then(|dir| dir.sync_all()) {
            self.fail(shown, &e.to_string());
        }
    }

    fn count(&mut self, path: &Path, done: io::Result<()>) {
        match done {
            Ok(()) => self.done += 1,
            Err(e) => self.fail(path, &explain(&e)),
        }
        self.progress.update(self.done, 0);
    }

    fn file(&self, path: &Path) -> io::Result<()> {
        // Read the attribute first to check that the file is on kosfs. Another filesystem would silently
        // store it as an ordinary attribute.
        getxattr(path, SEAL, &mut [0_u8; 16])?;
        if self.seals {
            return seal(path);
        }
        match removexattr(path, SEAL) {
            Err(Errno::NODATA) => Ok(()),
            other => Ok(other?),
        }
    }

    fn fail(&mut self, path: &Path, why: &str) {
        self.failed += 1;
        self.progress.clear();
        print_error(format_args!("{}: {why}", path.display()));
    }
}

/// Whether `path` is an empty file whose name ends in `.lock`. `kos seal -r` skips such files, because
/// programs such as uv open them for writing even when they change nothing. Dependency lists such as
/// `uv.lock` are not empty, and so do not match.
pub(crate) fn is_lock_file(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(b".lock")
        && fs::metadata(path).is_ok_and(|file| file.len() == 0)
}

pub(crate) fn seal(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()?;
    Ok(setxattr(path, SEAL, b"1", XattrFlags::empty())?)
}

/// Converts an error from sealing or unsealing to a message for the user.
fn explain(e: &io::Error) -> String {
    match e.raw_os_error().map(Errno::from_raw_os_error) {
        Some(Errno::NODATA | Errno::OPNOTSUPP) => {
            "is not on kosfs; use a path under a kosfs mount, such as /kos/mem".to_owned()
        }
        Some(Errno::BUSY) => "is in use: a program has it open or mapped; close it and try again".to_owned(),
        _ => e.to_string(),
    }
}
