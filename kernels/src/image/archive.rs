//! Opens the layers and metadata files of a saved image, which are in a tar file or an OCI layout directory.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt as _;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

use super::in_file;

/// The maximum number of layers and metadata files in an archive.
const MEMBERS_MAX: usize = 10_000;

/// The offset and size of a file within the archive.
type ArchiveMember = (u64, u64);

pub(super) enum Archive<'a> {
    Tar { file: &'a File, members: HashMap<String, ArchiveMember> },
    LayoutDir(&'a File),
}

/// A reader for one file within the archive.
struct MemberReader<'a> {
    file: &'a File,
    member: ArchiveMember,
    at: u64,
}

impl Read for MemberReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let (begin, size) = self.member;
        let max = usize::try_from(size.saturating_sub(self.at)).unwrap_or(usize::MAX).min(into.len());
        let read = self.file.read_at(&mut into[..max], begin.saturating_add(self.at))?;
        self.at += read as u64;
        Ok(read)
    }
}

impl Seek for MemberReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
            SeekFrom::End(by) => self.member.1.checked_add_signed(by),
        };
        self.at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}

/// Returns a reader for the whole of `file`. The reader tracks its own offset, and ignores the descriptor's
/// current position.
pub(super) fn whole(file: &File) -> io::Result<impl Read + Seek> {
    Ok(MemberReader { file, member: (0, file.metadata()?.len()), at: 0 })
}

/// Returns whether a tar entry with this name could be an image layer or a metadata file. Only such entries
/// are indexed, because the tar file may instead be a whole root filesystem with a huge number of entries.
fn is_image_member(name: &str) -> bool {
    !name.contains('/') || name.starts_with("blobs/") || name.ends_with("/layer.tar")
}

impl<'a> Archive<'a> {
    /// Indexes an uncompressed tar file.
    pub(super) fn index(file: &'a File) -> io::Result<Self> {
        let mut members = HashMap::new();
        let mut links = Vec::new();
        for entry in tar::Archive::new(whole(file)?).entries_with_seek()? {
            let entry = entry.map_err(|e| io::Error::other(format!("not a valid image archive: {e}")))?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
            if !is_image_member(&name) {
                continue;
            }
            if members.len() + links.len() >= MEMBERS_MAX {
                return Err(io::Error::other(format!(
                    "the archive has more than {MEMBERS_MAX} layers and metadata files"
                )));
            }
            match entry.link_name_bytes() {
                // An archive stores a duplicate layer as a link to its first occurrence. Remember the link,
                // and resolve it after all entries have been read.
                Some(other) => links.push((name, String::from_utf8_lossy(&other).replace("../", ""))),
                None => drop(members.insert(name, (entry.raw_file_position(), entry.size()))),
            }
        }
        for (name, other) in links {
            if let Some(&member) = members.get(&other) {
                members.insert(name, member);
            }
        }
        Ok(Self::Tar { file, members })
    }

    pub(super) const fn is_layout_dir(&self) -> bool {
        matches!(self, Self::LayoutDir(_))
    }

    /// Returns whether this is a tar file that contains `name`.
    pub(super) fn has_member(&self, name: &str) -> bool {
        matches!(self, Self::Tar { members, .. } if members.contains_key(name))
    }

    pub(super) fn open(&self, name: &str) -> io::Result<Box<dyn Read + '_>> {
        match self {
            Self::Tar { file, members } => {
                let missing =
                    || io::Error::other(format!("the archive refers to {name} but does not contain it"));
                let member = *members.get(name.trim_start_matches("./")).ok_or_else(missing)?;
                Ok(Box::new(MemberReader { file, member, at: 0 }))
            }
            Self::LayoutDir(dir) => {
                // Reject symbolic links that lead out of the image directory. The sandbox is not set up yet,
                // so such a link could reach files that must be hidden from the job.
                let inside = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
                let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
                let file = File::from(
                    openat2(dir, name, flags, Mode::empty(), inside).map_err(|e| in_file(name, e))?,
                );
                if !file.metadata()?.is_file() {
                    return Err(in_file(name, "not a regular file"));
                }
                Ok(Box::new(file))
            }
        }
    }
}
