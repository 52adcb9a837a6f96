//! Parses the hub's listings, and compares files with the checksums in them.

use super::object::{Page, invalid_listing, parse_time};
use crate::error::{Error, Result};
use aws_lc_rs::digest::Digest;
use kos_types::Time;
use kos_types::upstream::RemoteObject;
use serde::Deserialize;

/// The prefix of a file's version string if that version is the SHA-256 of the contents. The hub lists such a
/// checksum for each file in Git LFS.
const SHA256_PREFIX: &str = "sha256:";

/// The commit to which a revision refers.
pub(super) struct Commit {
    pub(super) id: String,
    time: Time,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Revision {
    sha: String,
    last_modified: Option<String>,
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum TreeItem {
    File {
        path: String,
        size: u64,
        oid: String,
        lfs: Option<LfsPointer>,
    },
    Directory,
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct LfsPointer {
    oid: String,
}

fn is_hash(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(super) fn parse_commit(json: &[u8]) -> Result<Commit> {
    let Revision { sha, last_modified } = serde_json::from_slice(json).map_err(invalid_listing)?;
    if !is_hash(&sha) {
        return Err(invalid_listing(format_args!("{sha:?} is not a commit")));
    }
    Ok(Commit { id: sha, time: last_modified.as_deref().map(parse_time).transpose()?.unwrap_or_default() })
}

pub(super) fn parse(json: &[u8], commit: &Commit) -> Result<Page> {
    let mut page = Page::default();
    for item in serde_json::from_slice::<Vec<TreeItem>>(json).map_err(invalid_listing)? {
        match item {
            TreeItem::File { path, size, oid, lfs } => {
                // Use the hash of the file's contents as its version. If the hub withholds the hashes, use
                // the commit ID, which also identifies the contents.
                let version = match lfs {
                    Some(lfs) if is_hash(&lfs.oid) => format!("{SHA256_PREFIX}{}", lfs.oid),
                    _ if is_hash(&oid) => oid,
                    _ => commit.id.clone(),
                };
                page.push(RemoteObject {
                    path,
                    size,
                    mtime: commit.time,
                    version,
                    commit: commit.id.clone(),
                });
            }
            TreeItem::Directory => {}
            TreeItem::Other => page.skipped += 1,
        }
    }
    Ok(page)
}

/// Finds the next page's URL in a `Link` header.
pub(super) fn next_link(header: &str) -> Option<&str> {
    let is_next = |parameter: &str| matches!(parameter.trim(), "rel=\"next\"" | "rel=next");
    let mut links = header.split('<').filter_map(|link| link.split_once('>'));
    links.find(|(_, parameters)| parameters.split([';', ',']).any(is_next)).map(|(url, _)| url)
}

/// Returns the SHA-256 that the hub has listed for a file.
pub(crate) fn checksum(object: &RemoteObject) -> Option<&str> {
    object.version.strip_prefix(SHA256_PREFIX)
}

pub(crate) fn compare_checksum(expected: &str, actual: Digest) -> Result<()> {
    match kos_link::hex(actual.as_ref()) {
        actual if actual.eq_ignore_ascii_case(expected) => Ok(()),
        actual => {
            Err(Error::other(format_args!("the download has SHA-256 {actual}, but the hub lists {expected}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_lfs_hashes_become_checksums() {
        let (sha256, commit) = ("a".repeat(64), Commit { id: "c".repeat(40), time: Time::default() });
        let json = serde_json::json!([
            {"type": "directory", "path": "d", "size": 0},
            {"type": "file", "path": "d/large", "size": 9, "oid": "*", "lfs": {"oid": sha256}},
            {"type": "file", "path": "gated", "size": 9, "oid": "*", "lfs": {"oid": "*".repeat(64)}},
            {"type": "file", "path": "../up", "size": 9, "oid": "*"},
        ]);
        let page = parse(json.to_string().as_bytes(), &commit).expect("valid");
        assert_eq!(page.objects.iter().map(checksum).collect::<Vec<_>>(), [Some(&*sha256), None]);
        assert_eq!((&page.objects[1].version, page.skipped), (&commit.id, 1));
    }

    #[test]
    fn next_link_is_found_among_others() {
        assert_eq!(next_link(r#"</a>; rel="prev", </b?c=1,2>; rel="next""#), Some("/b?c=1,2"));
        assert_eq!(next_link(r#"</a>; rel="prev""#), None);
    }
}
