//! Warns if this machine's `updatedb` would read all of kosfs every night. The package prevents that, unless `locate` is
//! installed later.

use super::finding::{Finding, Level};
use std::io::ErrorKind;

const SETTINGS: &str = "/etc/updatedb.conf";
const TYPES: [&str; 2] = ["fuse.kosfs", "fuseblk.kosfs"];

pub(super) fn check(host: &str) -> Option<Finding> {
    let message = match kos_types::procfs::read(SETTINGS) {
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        Err(error) => format!("not checked: cannot read {SETTINGS}: {error}"),
        Ok(settings) if skips_kosfs(&settings) => return None,
        Ok(_) => format!(
            "updatedb reads all of kosfs every night; add {} to PRUNEFS in {SETTINGS}",
            TYPES.join(" and ")
        ),
    };
    Some(Finding::new(Level::Warning, "updatedb", host, message))
}

fn skips_kosfs(settings: &str) -> bool {
    let lists = settings.lines().filter_map(|line| line.trim_start().strip_prefix("PRUNEFS"));
    let skipped: Vec<_> = lists.flat_map(|list| list.split(['"', ' ', '\t'])).collect();
    TYPES.iter().all(|own| skipped.iter().any(|name| name.eq_ignore_ascii_case(own)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, process::Command};

    #[test]
    fn package_makes_updatedb_skip_kosfs_once() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let hooks =
            include_str!("../../../package/hooks.sh").replace(SETTINGS, &file.path().to_string_lossy());
        // Debian and Red Hat space the line differently.
        for settings in
            ["# PRUNEFS=\"fuse.kosfs fuseblk.kosfs\"\nPRUNEFS=\"NFS nfs\"\n", "PRUNEFS = \"9p afs\"\n"]
        {
            assert!(!skips_kosfs(settings));
            fs::write(file.path(), settings).expect("writes");
            let script = format!("{hooks}exclude_from_updatedb && exclude_from_updatedb");
            assert!(Command::new("sh").args(["-c", &script]).status().expect("sh").success());
            let changed = fs::read_to_string(file.path()).expect("reads");
            assert!(skips_kosfs(&changed), "{changed}");
            assert_eq!(changed.len(), settings.len() + "fuse.kosfs fuseblk.kosfs ".len());
        }
    }
}
