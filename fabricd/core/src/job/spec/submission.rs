//! What `sbatch` records about its caller in a script's header. To other programs and to earlier releases, the line is
//! a comment.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

pub(super) const PREFIX: &str = "#kos-submitted ";
const LIMITS_MAX: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Submission {
    /// The working directory, as the submitter's machine names it.
    pub dir: String,
    /// The same directory relative to the filesystem's root, if it is on kosfs.
    pub place: Option<String>,
    /// The soft resource limits, by Slurm's names.
    pub limits: Vec<(String, u64)>,
}

/// Escapes the characters that would end a word, as in a URL.
fn escape(path: &str) -> String {
    [('%', "%25"), (' ', "%20"), ('\n', "%0A")]
        .iter()
        .fold(path.to_owned(), |path, (own, code)| path.replace(*own, code))
}

fn unescape(word: &str) -> String {
    word.replace("%0A", "\n").replace("%20", " ").replace("%25", "%")
}

impl Submission {
    /// Parses the text after [`PREFIX`]. Unknown words are skipped, because a later release may add some.
    pub(super) fn parse(words: &str) -> Self {
        let mut parsed = Self::default();
        for (key, value) in words.split(' ').filter_map(|word| word.split_once('=')) {
            match (key, value.parse()) {
                ("dir", _) => parsed.dir = unescape(value),
                ("place", _) => parsed.place = Some(unescape(value)),
                (_, Ok(limit)) if parsed.limits.len() < LIMITS_MAX => {
                    parsed.limits.push((key.to_owned(), limit))
                }
                _ => {}
            }
        }
        parsed
    }

    #[must_use]
    pub fn line(&self) -> String {
        let place = self.place.iter().map(|place| format!(" place={}", escape(place)));
        let limits = self.limits.iter().map(|(name, limit)| format!(" {name}={limit}"));
        format!("{PREFIX}dir={}{}", escape(&self.dir), place.chain(limits).collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_directory_survives_the_header() {
        let (dir, place) = ("/a b/\"c'\n%20#=é".into(), Some("mem/%".into()));
        let submission = Submission { dir, place, limits: [("STACK".into(), u64::MAX)].into() };
        let spec = super::super::parse(format!("#!/bin/sh\n{} later=x\n", submission.line()).as_bytes());
        assert_eq!(spec.expect("valid").submission, Some(submission));
    }
}
