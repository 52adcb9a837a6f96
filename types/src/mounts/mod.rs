//! The kernel's mount table, and the places of paths in a kosfs filesystem.

mod disk;
mod filesystem;
pub mod fstab;
mod inodes;
mod table;

pub use disk::disk_of;
pub use filesystem::{Filesystem, SOURCES_FILE, server_of};
pub use inodes::{open_inode, open_root};
pub use table::{MountEntry, OWN_TABLE, all, all_of, containing, parse, reachable, table, topmost, unescape};
