//! Converts between the files that decide who may use a cluster, and the *access records* that Raft
//! replicates.
//!
//! The leader works on the files, as a standalone node does. It commits each change as records before it
//! reports success, and a new leader restores the files from the records. No record holds a secret.
//!
//! A record is named after its file, and holds the file's text. There are two special cases:
//! - The allowlist has one record for each paragraph, so that a join does not log the whole list.
//! - A token's record starts with a line that holds the file's modification time, which decides its expiry.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use kos_types::atomic_file;

/// The contents of the files that decide who may use the cluster, as named records that Raft replicates.
pub type AccessRecords = BTreeMap<String, String>;

const ALLOWLIST: &str = "tls/keys";
const TOKENS: &str = "tls/tokens/";
/// The files that are replicated as access records. The files in the directories `DIRS` are replicated too.
const FILES: [&str; 3] = ["drained", "tls/last-node", ALLOWLIST];
const DIRS: [&str; 2] = ["tls/guests/", TOKENS];
/// The size limit for all access records together, above which no join token or certificate is issued. The
/// cluster state can hold twice as much, which leaves room for revocations.
const BYTES_MAX: usize = 1 << 20;

/// Lists the existing files that become records, relative to the leader's directory.
fn file_names(state: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for name in FILES {
        names.extend(state.join(name).try_exists()?.then(|| name.to_owned()));
    }
    for dir in DIRS {
        let entries = match fs::read_dir(state.join(dir)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            names.push(format!("{dir}{}", entry?.file_name().display()));
        }
    }
    names.retain(|name| is_recorded(name));
    Ok(names)
}

/// Whether a file is replicated as an access record. The files of tokens and guests have hexadecimal names,
/// which distinguishes them from temporary files.
fn is_recorded(name: &str) -> bool {
    let is_hash = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    FILES.contains(&name) || DIRS.iter().any(|dir| name.strip_prefix(dir).is_some_and(is_hash))
}

/// Builds the records from the files in the leader's directory.
///
/// # Errors
/// If a file cannot be read.
pub fn read(state: &Path) -> io::Result<AccessRecords> {
    let mut records = AccessRecords::new();
    for name in file_names(state)? {
        let file = File::open(state.join(&name))?;
        let text = io::read_to_string(&file)?;
        if name == ALLOWLIST {
            for paragraph in text.trim_end().split("\n\n") {
                let table = paragraph.lines().next().filter(|line| line.starts_with('[')).unwrap_or_default();
                records.entry(format!("{name}#{table}")).or_default().extend([paragraph, "\n\n"]);
            }
        } else if name.starts_with(TOKENS) {
            records.insert(name, format!("{}\n{text}", file.metadata()?.mtime().max(0)));
        } else {
            records.insert(name, text);
        }
    }
    Ok(records)
}

/// Whether there is room for the records of another token or machine.
pub(crate) fn has_room(state: &Path) -> io::Result<bool> {
    Ok(read(state)?.iter().map(|(name, text)| name.len() + text.len()).sum::<usize>() < BYTES_MAX)
}

/// Makes the files in the leader's directory match the records. Removes the files that have no record.
///
/// # Errors
/// If a record is invalid, in which case nothing changes, or if a file cannot be written.
pub fn restore(records: &AccessRecords, state: &Path) -> io::Result<()> {
    let mut files = BTreeMap::<_, (String, _)>::new();
    for (record, text) in records {
        let invalid =
            || io::Error::new(io::ErrorKind::InvalidData, format!("invalid access record {record:?}"));
        let name = record.split('#').next().filter(|name| is_recorded(name)).ok_or_else(invalid)?;
        if name.starts_with(TOKENS) {
            let (secs, text) = text.split_once('\n').ok_or_else(invalid)?;
            let issued = secs.parse().ok().and_then(|secs| UNIX_EPOCH.checked_add(Duration::from_secs(secs)));
            files.insert(name, (text.to_owned(), Some(issued.ok_or_else(invalid)?)));
        } else {
            files.entry(name).or_default().0.push_str(text);
        }
    }
    for name in file_names(state)?.iter().filter(|name| !files.contains_key(name.as_str())) {
        fs::remove_file(state.join(name))?;
    }
    for (name, (text, issued)) in files {
        // Skip unchanged files, because each write waits for the disk and so prolongs a failover.
        if !fs::read_to_string(state.join(name)).is_ok_and(|stored| stored.trim_end() == text.trim_end()) {
            let (dir, file) = name.rsplit_once('/').unwrap_or(("", name));
            atomic_file::write(&state.join(dir), file, text)?;
        }
        if let Some(issued) = issued {
            File::open(state.join(name))?.set_modified(issued)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        DIRS.iter().for_each(|name| fs::create_dir_all(dir.path().join(name)).expect("creates"));
        files.iter().for_each(|(name, text)| fs::write(dir.path().join(name), text).expect("writes"));
        dir
    }

    #[test]
    fn restore_replaces_outdated_files_and_keeps_token_expiry() {
        let list =
            "# Machines\nclosed = true\n\n[machine.0a]\nwho = \"mount\"\n\n[machine.ff]\nwho = \"guest\"\n";
        let old = directory(&[
            (ALLOWLIST, list),
            ("tls/tokens/ab", "used"),
            ("tls/tokens/ab.7.new", ""),
            ("tls/ca.key", "secret"),
        ]);
        let issued = UNIX_EPOCH + Duration::from_secs(1234);
        File::open(old.path().join("tls/tokens/ab"))
            .and_then(|file| file.set_modified(issued))
            .expect("ages the token");
        let records = read(old.path()).expect("reads");
        assert_eq!(
            Vec::from_iter(records.keys()),
            ["tls/keys#", "tls/keys#[machine.0a]", "tls/keys#[machine.ff]", "tls/tokens/ab"]
        );
        assert_eq!(records["tls/tokens/ab"], "1234\nused");

        let new =
            directory(&[("tls/tokens/ab", "unused"), ("tls/guests/cd", "revoked"), ("drained", "node-2")]);
        restore(&records, new.path()).expect("restores");
        assert_eq!(read(new.path()).expect("reads"), records);
        assert_eq!(
            fs::read_to_string(new.path().join(ALLOWLIST)).expect("reads").trim_end(),
            list.trim_end()
        );
    }

    #[test]
    fn invalid_record_changes_nothing() {
        let dir = directory(&[("drained", "node-2")]);
        for name in ["tls/guests/../ca.key", "tls/tokens/ab"] {
            restore(&[(name.to_owned(), "text\n".to_owned())].into(), dir.path()).expect_err(name);
            assert_eq!(file_names(dir.path()).expect("lists"), ["drained"]);
        }
    }
}
