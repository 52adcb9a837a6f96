//! `kos disk --smartd`: drains the data directories of a device that smartd reports as failing.

use crate::cli::{Exit, Failure, Outcome, print_error, print_line};
use kos_rpc::{Disks, local_hostname};
use kos_types::printable;
use rustix::fs::{major, minor};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The values of `SMARTD_FAILTYPE` that indicate damage. The others report tests, heat or failed queries.
const FAILING: [&str; 5] =
    ["Health", "Usage", "SelfTest", "CurrentPendingSector", "OfflineUncorrectableSector"];
/// The bit of an NVMe disk's critical warning that reports its temperature. The other bits report damage or wear.
const NVME_TEMPERATURE: u8 = 0x02;
const EVENT_CHARS_MAX: usize = 800;

/// Whether a warning indicates damage. smartd gives every critical warning of an NVMe disk the type `Health`. Heat
/// must not drain a disk, because a cooling failure affects all disks at once.
fn is_failing(kind: &str, message: &str) -> bool {
    let bits = message.split_once("Critical Warning (0x").and_then(|(_, rest)| rest.split_once(')'));
    let is_only_hot = bits.is_some_and(|(bits, _)| u8::from_str_radix(bits, 16) == Ok(NVME_TEMPERATURE));
    FAILING.contains(&kind) && !is_only_hot
}

pub(super) fn run(mount: &Path, disks: &Disks, drain: impl Fn(&Path) -> Outcome) -> Outcome {
    let variable = |name: &str| {
        env::var(name)
            .map_err(|error| Failure::new(format!("{name}: {error}; only smartd should use --smartd")))
    };
    let (name, kind, message) =
        (variable("SMARTD_DEVICE")?, variable("SMARTD_FAILTYPE")?, variable("SMARTD_MESSAGE")?);
    let device = find_device(Path::new(&name))
        .map_err(|error| Failure::io("find the device", Path::new(&name), &error))?;
    let (mut exit, mut actions) = (Exit::Done, Vec::new());
    for disk in disks.all().iter().filter(|disk| !disk.is_removed()) {
        let dir = disk.dir.display();
        let action = match holds(&device, &disk.dir) {
            Ok(false) => continue,
            Ok(true) if is_failing(&kind, &message) => drain(&disk.dir).map(|_| format!("draining {dir}")),
            Ok(true) => Ok(format!("this warning does not drain {dir}")),
            Err(error) => Err(Failure::io("find the device of", &disk.dir, &error)),
        };
        actions.push(action.unwrap_or_else(|failure| {
            print_error(&failure.message);
            exit = Exit::Failed;
            failure.message
        }));
    }
    if actions.is_empty() {
        actions.push("no data directory was found on the device".to_owned());
    }
    // The event comes last, because it needs a leader and a drain must not wait for one.
    let event = format!("{} {name} {kind}: {}; {message}", local_hostname(), actions.join("; "));
    print_line(&event);
    record(mount, &event).map_err(|error| Failure::io("record the event in", mount, &error))?;
    Ok(exit)
}

fn in_sysfs(kind: &str, number: u64) -> io::Result<PathBuf> {
    fs::canonicalize(format!("/sys/dev/{kind}/{}:{}", major(number), minor(number)))
}

/// Returns the sysfs directory of a disk, or of an NVMe controller, which is a character device.
fn find_device(path: &Path) -> io::Result<PathBuf> {
    let found = fs::metadata(path)?;
    match found.file_type() {
        kind if kind.is_block_device() => in_sysfs("block", found.rdev()),
        kind if kind.is_char_device() => in_sysfs("char", found.rdev()),
        _ => Err(io::Error::other("it is not a device")),
    }
}

fn holds(device: &Path, dir: &Path) -> io::Result<bool> {
    let number = fs::metadata(dir)?.dev();
    // Major number 0 belongs to filesystems without a single block device, such as tmpfs and ZFS.
    Ok(major(number) != 0 && depends_on(&in_sysfs("block", number)?, device)?)
}

/// Whether a volume is part of a device, or is built on it by LVM, LUKS or RAID. Both are directories in sysfs.
fn depends_on(volume: &Path, device: &Path) -> io::Result<bool> {
    if volume.starts_with(device) {
        return Ok(true);
    }
    let whole = if volume.join("partition").exists() { volume.join("..") } else { volume.to_owned() };
    // With NVMe multipath, a namespace belongs to a subsystem, which links to its controllers.
    let controller = whole.join("device").join(device.file_name().unwrap_or_default());
    if controller.is_symlink() && controller.canonicalize()? == device {
        return Ok(true);
    }
    for lower in fs::read_dir(whole.join("slaves"))? {
        if depends_on(&lower?.path().canonicalize()?, device)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Adds an event through the control file of any storage node.
fn record(mount: &Path, event: &str) -> io::Result<()> {
    let text: String = printable(event).chars().take(EVENT_CHARS_MAX).collect();
    for node in fs::read_dir(mount.join("nodes"))? {
        let control = node?.path().join("ctl");
        if fs::read_to_string(&control).is_ok_and(|help| help.contains("disk-warning")) {
            return fs::write(control, format!("disk-warning {text}\n"));
        }
    }
    Err(io::Error::other("no node accepts disk warnings; check `kos status`, and upgrade all machines"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn heat_is_no_failure_unless_another_warning_comes_with_it() {
        let nvme = |warning| is_failing("Health", &format!("Device: /dev/nvme0, Critical Warning {warning}"));
        assert!(!nvme("(0x02): Temperature"));
        assert!(nvme("(0x06): Temperature, Reliability") && nvme("(0x01): LowSpare") && nvme("(unknown)"));
        assert!(is_failing("Health", "Device: /dev/sda, FAILED SMART self-check. BACK UP DATA NOW!"));
        assert!(!is_failing(
            "Temperature",
            "Device: /dev/sda, Temperature 70 Celsius reached critical limit"
        ));
    }

    #[test]
    fn volumes_are_traced_to_their_devices() {
        let temporary = tempfile::tempdir().expect("a directory");
        let root = temporary.path().canonicalize().expect("a path");
        for dir in [
            "sda/slaves",
            "sda/sda1/partition",
            "sdaa/slaves",
            "dm-0/slaves",
            "nvme0",
            "subsys/nvme0n1/slaves",
        ] {
            fs::create_dir_all(root.join(dir)).expect("mkdir");
        }
        for (link, to) in
            [("dm-0/slaves/sda1", "sda/sda1"), ("subsys/nvme0", "nvme0"), ("subsys/nvme0n1/device", "subsys")]
        {
            symlink(root.join(to), root.join(link)).expect("symlink");
        }
        for (volume, own) in
            [("sda/sda1", "sda"), ("dm-0", "sda"), ("sdaa", "sdaa"), ("subsys/nvme0n1", "nvme0")]
        {
            for device in ["sda", "sdaa", "nvme0"] {
                let found = depends_on(&root.join(volume), &root.join(device)).expect("reads");
                assert_eq!(found, device == own, "{volume} on {device}");
            }
        }
    }
}
