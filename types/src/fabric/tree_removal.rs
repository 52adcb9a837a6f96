//! The progress of a tree removal, which the leader carries out in steps.

use std::fmt;
use std::str::FromStr;

use crate::{Error, Ino, Kind};

/// The leader leaves deeper directories to its caller.
pub const REMOVAL_DEPTH_MAX: usize = 128;
/// The value of the attribute [`crate::xattr::REMOVE_CONTENTS`] while a step runs.
pub const REMOVAL_RUNNING: &str = "running";

/// The outcome of one step. The next step takes it as its argument, and the first one takes the default.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TreeRemoval {
    /// The number of entries that all steps have removed.
    pub removed: u64,
    /// True once the directory is empty, or the leader has met an entry that it leaves to the caller.
    pub has_ended: bool,
    /// The listing cookie that was reached in each unfinished directory. It only saves rereading deleted entries.
    pub cookies: Vec<(Ino, u64)>,
}

impl fmt::Display for TreeRemoval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.removed, u8::from(self.has_ended))?;
        self.cookies.iter().try_for_each(|(dir, cookie)| write!(f, " {} {cookie}", dir.0))
    }
}

impl FromStr for TreeRemoval {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let numbers: Vec<u64> = text.split(' ').map(str::parse).collect::<Result<_, _>>().unwrap_or_default();
        match numbers.as_chunks() {
            ([[removed, ended @ (0 | 1)], cookies @ ..], []) if cookies.len() <= REMOVAL_DEPTH_MAX => {
                let cookies = cookies.iter().map(|&[dir, cookie]| (Ino(dir), cookie)).collect();
                Ok(Self { removed: *removed, has_ended: *ended == 1, cookies })
            }
            _ => Err(Error::new(Kind::Invalid, "not the state of a tree removal")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_form_is_reversible_and_strict() {
        let state = TreeRemoval { removed: 5, has_ended: true, cookies: vec![(Ino(7), 9)] };
        assert_eq!(state.to_string().parse(), Ok(state));
        for text in ["", "1", "yes", "0 2", "0 0 7", REMOVAL_RUNNING, &vec!["0"; 999].join(" 0 ")] {
            assert!(text.parse::<TreeRemoval>().is_err(), "{text}");
        }
    }
}
