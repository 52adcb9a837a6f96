//! `kos units`: a systemd generator that makes `kosfs.service` start after the node's disks are mounted, and
//! stop before they are unmounted.

use crate::cli::{self, Exit, Failure, Outcome};
use kos_rpc::Disks;
use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The generated drop-in file, relative to the generator's output directory.
const DROP_IN: &str = "kosfs.service.d/disks.conf";

pub(crate) fn run(args: &cli::Units) -> Outcome {
    let file = args.dir.join(DROP_IN);
    let mut data_dirs = args.place.states.clone();
    // Include the disks that were added with `kos disk add`. They are listed in the first data directory. If
    // that directory is not mounted yet, only the disks from the configuration file are used.
    let known = data_dirs.first().and_then(|first| Disks::read(&kos_rpc::first_dir::current(first)).ok()?);
    let known = known.iter().flat_map(Disks::dirs).filter(|dir| !args.place.states.contains(dir));
    data_dirs.extend(known);
    let text = drop_in(&data_dirs, args.mount.as_deref());
    let dir = file.parent().unwrap_or(&args.dir);
    let written = std::fs::create_dir_all(dir).and_then(|()| std::fs::write(&file, text));
    written.map(|()| Exit::Done).map_err(|error| Failure::io("write", &file, &error))
}

fn drop_in(data_dirs: &[PathBuf], mount: Option<&Path>) -> String {
    let mut text = "[Unit]\n".to_owned();
    // Use `Wants` instead of `Requires`, because a node can start with one of its disks missing.
    let below = mount.and_then(Path::parent);
    for dir in data_dirs.iter().map(PathBuf::as_path).chain(below) {
        for point in dir.ancestors().filter(|dir| dir.parent().is_some()) {
            let unit = unit(point);
            // Writing to a string does not fail.
            let _ = writeln!(text, "Wants={unit}\nAfter={unit}");
        }
    }
    if let Some(mount) = mount {
        let _ = writeln!(text, "After={}", unit(mount));
    }
    text
}

/// Returns the name of systemd's mount unit for a path. See "String Escaping" in systemd.unit(5).
fn unit(point: &Path) -> String {
    let path = point.as_os_str().as_bytes();
    let path = path.strip_prefix(b"/").unwrap_or(path);
    let mut name = String::new();
    for (at, &byte) in path.iter().enumerate() {
        match byte {
            b'/' => name.push('-'),
            b'.' if at > 0 => name.push('.'),
            b':' | b'_' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => name.push(byte.into()),
            _ => {
                let _ = write!(name, "\\x{byte:02x}");
            }
        }
    }
    name + ".mount"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_have_systemds_names() {
        // The expected names come from `systemd-escape --path --suffix=mount`.
        for (path, name) in [
            ("/data", "data.mount"),
            ("/data/a-b", "data-a\\x2db.mount"),
            ("/.data/.a b", "\\x2edata-.a\\x20b.mount"),
            ("/s\u{e4}", "s\\xc3\\xa4.mount"),
        ] {
            assert_eq!(unit(Path::new(path)), name);
        }
    }

    #[test]
    fn service_is_ordered_after_mount_units() {
        let text = drop_in(&["/data/a".into(), "/b".into()], Some(Path::new("/srv/kos")));
        let wanted = |unit: &str| format!("Wants={unit}.mount\nAfter={unit}.mount\n");
        let disks = ["data-a", "data", "b", "srv"].map(wanted).concat();
        assert_eq!(text, format!("[Unit]\n{disks}After=srv-kos.mount\n"));
        assert_eq!(drop_in(&[], None), "[Unit]\n");
    }
}
