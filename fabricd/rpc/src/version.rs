//! The version that this program shows to users and reports to other machines.
//!
//! Each binary supplies its commit at startup. If a library contained the commit, every commit would
//! recompile all crates that depend on that library.

use std::sync::OnceLock;

const RELEASE: &str = env!("CARGO_PKG_VERSION");
static WITH_COMMIT: OnceLock<String> = OnceLock::new();

/// Records the commit from which the program was built. It is absent or empty for sources outside of git.
pub fn set_commit(commit: Option<&str>) {
    if let Some(commit) = commit.filter(|commit| !commit.is_empty()) {
        WITH_COMMIT.get_or_init(|| format!("{RELEASE}+{commit}"));
    }
}

/// Returns the release number, followed by `+` and the commit if that is known.
#[must_use]
pub fn text() -> &'static str {
    WITH_COMMIT.get().map_or(RELEASE, String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_is_appended_only_if_known() {
        [None, Some("")].into_iter().for_each(set_commit);
        assert_eq!(text(), RELEASE);
        set_commit(Some("0123abcd"));
        assert_eq!(text(), format!("{RELEASE}+0123abcd"));
    }
}
