//! Decides which symbolic links `kos seal -r`, `kos unseal -r` and `kos warm` follow.
//!
//! A model in a Hugging Face cache is a directory of links to files elsewhere, so links to files are followed. A link
//! must not let one user direct another user's command at a third file, so the link's owner matters.

use crate::files::beneath::{self, by_descriptor};
use rustix::fs::{Mode, OFlags, open, readlinkat};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub(super) enum Target {
    /// The target is in the tree, so the command reaches it without the link.
    Inside,
    File(LinkedFile),
    Skipped(&'static str),
}

/// A regular file outside the tree, on the same filesystem.
pub(super) struct LinkedFile {
    pub(super) pinned: File,
    pub(super) path: PathBuf,
    pub(super) metadata: Metadata,
}

/// The tree that a command works on.
pub(super) struct Tree {
    /// The absolute path without symbolic links.
    top: PathBuf,
    pub(super) device: u64,
}

impl Tree {
    pub(super) fn new(top: &Path) -> io::Result<Self> {
        Ok(Self { top: top.canonicalize()?, device: top.metadata()?.dev() })
    }

    pub(super) fn follow(&self, link: &Path) -> io::Result<Target> {
        // Read the owner and the text from one inode, because the link may be replaced at any time.
        let pinned_link = beneath::pin(link)?;
        let (author, text) = (pinned_link.metadata()?.uid(), readlinkat(&pinned_link, "", Vec::new())?);
        let path = link.with_file_name(OsStr::from_bytes(text.as_bytes()));
        let pinned: File = match open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
            Ok(pinned) => pinned.into(),
            Err(_) => return Ok(Target::Skipped("the link's target is missing or inaccessible")),
        };
        let (path, metadata) = (fs::read_link(by_descriptor(&pinned))?, pinned.metadata()?);
        Ok(if metadata.dev() != self.device {
            Target::Skipped("the link leads to another filesystem")
        } else if path.starts_with(&self.top) {
            Target::Inside
        } else if !metadata.is_file() {
            Target::Skipped("the link leads to a directory or special file; name its target to include it")
        } else if ![0, rustix::process::geteuid().as_raw(), metadata.uid()].contains(&author) {
            Target::Skipped(
                "the link and its target belong to different users; name the target to include it",
            )
        } else {
            Target::File(LinkedFile { pinned, path, metadata })
        })
    }
}
