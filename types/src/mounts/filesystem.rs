//! Translates paths to their *places* in a kosfs filesystem. A place is a path relative to the filesystem's root, such
//! as `mem/home/ann`. Symbolic links, bind mounts and mounts of subtrees give one place many paths.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::table::{MountEntry, containing, table, topmost};

/// The control file that lists the servers which the filesystem's mounts were given, one on each line. Only the
/// filesystem knows which host names and addresses lead to it.
pub const SOURCES_FILE: &str = "sys/sources";
const SOCKET: &str = "kos.sock";

/// Returns the part of a mount's source that names the socket or the hosts. A subtree may follow it.
#[must_use]
pub fn server_of(source: &str) -> &str {
    let end = match source.rfind(&format!("{SOCKET}:/")) {
        Some(at) => Some(at + SOCKET.len()),
        None if source.ends_with(SOCKET) => None,
        None => source.find(":/"),
    };
    end.map_or(source, |end| &source[..end])
}

/// Returns the place that a mount shows. `mount.kosfs` mounts a subtree with a bind mount, so the root includes it.
fn place_of(mount: &MountEntry) -> PathBuf {
    mount.root.strip_prefix("/").unwrap_or(&mount.root).to_owned()
}

fn is_whole(mount: &MountEntry) -> bool {
    mount.is_kosfs() && place_of(mount).as_os_str().is_empty()
}

/// The mounts of one filesystem in this mount namespace.
#[derive(Debug)]
pub struct Filesystem {
    table: Vec<MountEntry>,
    /// A mount point of the whole filesystem.
    main: PathBuf,
    /// The filesystem's other visible mounts.
    aliases: Vec<MountEntry>,
}

impl Filesystem {
    /// Finds the mounts of the filesystem that is mounted at `main`. This accesses no other mount.
    ///
    /// # Errors
    /// Fails if the mount table or the filesystem cannot be read.
    pub fn at(main: &Path) -> io::Result<Self> {
        Self::in_table(table()?, main, || match fs::read_to_string(main.join(SOURCES_FILE)) {
            // Guests lack the file.
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            sources => sources,
        })
    }

    /// Like [`Self::at`]. Calls `sources` for the text of [`SOURCES_FILE`] only if the table is not enough.
    ///
    /// # Errors
    /// Those of `sources`.
    pub fn in_table(
        table: Vec<MountEntry>,
        main: &Path,
        sources: impl FnOnce() -> io::Result<String>,
    ) -> io::Result<Self> {
        let Some(own) = topmost(&table, main).filter(|mount| mount.is_kosfs()) else {
            return Ok(Self { table, main: main.to_owned(), aliases: Vec::new() });
        };
        // Any user can mount something that claims to be this filesystem.
        let owner = format!("user_id={}", rustix::process::geteuid().as_raw());
        let is_trusted = |mount: &MountEntry| mount.has_option("user_id=0") || mount.has_option(&owner);
        let is_candidate = |mount: &&MountEntry| {
            mount.is_kosfs()
                && mount.point != main
                && (mount.device == own.device || is_trusted(mount))
                && topmost(&table, &mount.point) == Some(mount)
        };
        let is_same = |mount: &MountEntry| {
            mount.device == own.device
                || Path::new(server_of(&mount.source)) == Path::new(server_of(&own.source))
        };
        let (mut aliases, mut others): (Vec<_>, Vec<_>) =
            table.iter().filter(is_candidate).cloned().partition(is_same);
        // A daemon has only one socket.
        others.retain(|mount| ![mount, own].iter().all(|mount| server_of(&mount.source).ends_with(SOCKET)));
        if !others.is_empty() {
            let known = sources()?;
            others.retain(|mount| known.lines().any(|server| server == server_of(&mount.source)));
        }
        aliases.append(&mut others);
        aliases.sort_by(|one, other| one.point.cmp(&other.point));
        Ok(Self { table, main: main.to_owned(), aliases })
    }

    /// Finds the filesystem of a path that has no symbolic links. Returns `None` if the path is not on kosfs, or if only
    /// parts of its filesystem are mounted here.
    ///
    /// # Errors
    /// Fails if the mount table cannot be read.
    pub fn containing(path: &Path) -> io::Result<Option<Self>> {
        let table = table()?;
        let Some(own) = containing(&table, path).filter(|mount| mount.is_kosfs()) else { return Ok(None) };
        let mut wholes: Vec<_> = table.iter().filter(|mount| is_whole(mount)).collect();
        wholes.sort_by_key(|mount| {
            (
                mount.id != own.id,
                mount.device != own.device,
                server_of(&mount.source) != server_of(&own.source),
            )
        });
        // A mount that cannot be read is of no use, and may belong to another filesystem.
        let mut found = wholes.into_iter().filter_map(|mount| Self::at(&mount.point).ok());
        Ok(found.find(|filesystem| filesystem.place(path).is_some()))
    }

    #[must_use]
    pub fn main(&self) -> &Path {
        &self.main
    }

    /// Returns the filesystem's other mounts, each with the place that it shows. Parents come first.
    pub fn aliases(&self) -> impl Iterator<Item = (&MountEntry, PathBuf)> {
        self.aliases.iter().map(|mount| (mount, place_of(mount)))
    }

    /// Returns a mount point for each mount process other than that of the main mount.
    #[must_use]
    pub fn other_servers(&self) -> Vec<PathBuf> {
        // A bind mount has the device number of the mount that serves it.
        let mut devices = BTreeSet::from_iter(topmost(&self.table, &self.main).map(|own| own.device));
        self.aliases
            .iter()
            .filter(|mount| devices.insert(mount.device))
            .map(|mount| mount.point.clone())
            .collect()
    }

    /// Returns the place of an absolute path that has no symbolic links, or `None` if it is on another filesystem.
    #[must_use]
    pub fn place(&self, path: &Path) -> Option<PathBuf> {
        match containing(&self.table, path).filter(|mount| self.aliases.contains(mount)) {
            Some(alias) => {
                Some(place_of(alias).iter().chain(path.strip_prefix(&alias.point).ok()?).collect())
            }
            None => path.strip_prefix(&self.main).ok().map(Path::to_owned),
        }
    }

    /// Returns the place of any existing path, or `None` if the path is missing, inaccessible or elsewhere.
    #[must_use]
    pub fn resolve(&self, path: &Path) -> Option<PathBuf> {
        self.place(&fs::canonicalize(path).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mounts::parse;

    const TABLE: &[u8] = b"\
1 0 8:1 / / rw - ext4 /dev/sda1 rw
2 1 0:40 / /kos rw - fuse.kosfs 10.0.0.1:7660 rw,user_id=0
3 1 0:40 /mem/data /data ro - fuse.kosfs 10.0.0.1:7660 rw,user_id=0
4 1 0:41 /mem/home /home rw - fuse.kosfs gpu1:/mem/home rw,user_id=0
5 1 0:41 /mem/home/ann/a\\040b /srv/a rw - fuse.kosfs gpu1:/mem/home rw,user_id=0
6 4 0:42 / /home/bob rw - nfs old:/bob rw
7 1 0:43 /mem/home /mnt rw - fuse.kosfs site2:/mem/home rw,user_id=0
8 1 0:44 /mem/home /srv/b rw - fuse.kosfs gpu1:/mem/home rw,user_id=4294967294
";

    #[test]
    fn every_mount_of_the_filesystem_leads_to_its_place() {
        let sources = || Ok("10.0.0.1:7660\ngpu1\n".to_owned());
        let filesystem = Filesystem::in_table(parse(TABLE), Path::new("/kos"), sources).expect("finds");
        for (path, place) in [
            ("/kos", Some("")),
            ("/kos/mem/x", Some("mem/x")),
            ("/data/x", Some("mem/data/x")),
            ("/home", Some("mem/home")),
            ("/srv/a/x", Some("mem/home/ann/a b/x")),
            ("/home/bob/x", None),
            ("/mnt/ann", None),
            ("/srv/b/ann", None),
            ("/kosmos", None),
        ] {
            assert_eq!(filesystem.place(Path::new(path)), place.map(PathBuf::from), "{path}");
        }
    }

    #[test]
    fn mounts_of_sockets_need_no_request() {
        let table = parse(
            b"2 1 0:40 / /kos rw - fuse.kosfs /s/kos.sock rw,user_id=0\n\
              3 1 0:41 /mem/a:/b /home rw - fuse.kosfs /s//kos.sock:/mem/a:/b rw,user_id=0\n\
              4 1 0:42 / /mnt rw - fuse.kosfs /t/kos.sock rw,user_id=0\n",
        );
        let filesystem = Filesystem::in_table(table, Path::new("/kos"), || Err(io::ErrorKind::Other.into()));
        let places: Vec<_> = filesystem.expect("finds").aliases().map(|(_, place)| place).collect();
        assert_eq!(places, [Path::new("mem/a:/b")]);
    }
}
