//! Which jobs somebody wants to see, as the name of a file says it: `state=failed+lost,name=sum,after=900`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use kos_types::{Error, JobId, JobState, Kind, Result};

use super::why::WHY_KINDS;
use crate::units::digits;

/// Jobs of an answer where nobody says it, and at the most.
const ROWS: usize = 50;
const ROWS_MAX: usize = 1000;

/// All that a job must be.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Filter {
    /// In one of these states, if any is said.
    pub states: Vec<JobState>,
    /// Waiting for one of these [`WHY_KINDS`], if any is said.
    pub kinds: Vec<&'static str>,
    /// Of this user.
    pub uid: Option<u64>,
    /// This one.
    pub id: Option<JobId>,
    /// With this in its name, in small letters.
    pub name: String,
    /// Behind this one in the order.
    pub after: Option<JobId>,
    /// The order; oldest job first (default: newest first).
    pub oldest_first: bool,
    /// How many.
    pub max: usize,
}

impl Filter {
    /// What may be said.
    pub const HELP: &str = "\
To list jobs, read a file in this directory whose name is the filter: all, or terms separated by commas.
state=A+B     new, waiting, ready, running, suspended, done, failed, cancelled, lost
why=A+B       never, quota, room, turn, data, retry, after, suspended, open
uid=N, id=N   jobs of this user; the job with this ID
name=PART     part of the name, ignoring case; %2C is a comma, %2F a slash, %25 a %
after=ID      continue the list after this job
order=oldest  oldest job first (default: newest first)
max=N         number of jobs to list (default 50, at most 1000)
";

    /// # Errors
    /// `Invalid`, with the term and what it takes.
    pub fn parse(text: &str) -> Result<Self> {
        let mut filter = Self { max: ROWS, ..Self::default() };
        for term in text.split(',').filter(|term| *term != "all") {
            let taken = term.split_once('=').and_then(|(key, value)| filter.take(key, value));
            taken.ok_or_else(|| {
                Error::new(
                    Kind::Invalid,
                    format!("invalid filter term {term:?}; read the file `help` in this directory"),
                )
            })?;
        }
        Ok(filter)
    }

    fn take(&mut self, key: &str, value: &str) -> Option<()> {
        let state = |word: &str| JobState::ALL.into_iter().find(|state| state.to_string() == word);
        let kind = |word: &str| WHY_KINDS.into_iter().find(|kind| *kind == word);
        match key {
            "state" => self.states = value.split('+').map(state).collect::<Option<_>>()?,
            "why" => self.kinds = value.split('+').map(kind).collect::<Option<_>>()?,
            "uid" => self.uid = Some(digits(value)?),
            "id" => self.id = Some(JobId(digits(value)?)),
            "name" => self.name = unescaped(value)?.to_lowercase(),
            "after" => self.after = Some(JobId(digits(value)?)),
            "order" if ["oldest", "newest"].contains(&value) => self.oldest_first = value == "oldest",
            "max" => {
                self.max = usize::try_from(digits(value)?).ok().filter(|max| (1..=ROWS_MAX).contains(max))?
            }
            _ => return None,
        }
        Some(())
    }
}

/// With the byte in place of each `%` and two digits.
fn unescaped(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(code, 16).ok().filter(|_| !code.starts_with('+'))?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_read_and_others_refused() {
        assert_eq!(Filter::parse("all").expect("all"), Filter { max: ROWS, ..Filter::default() });
        let all = "state=failed+lost,why=never,uid=5,id=7,name=A%2cb+%C3%84,after=9,order=oldest,max=1000";
        let meant = Filter {
            states: [JobState::Failed, JobState::Lost].into(),
            kinds: ["never"].into(),
            uid: Some(5),
            id: Some(JobId(7)),
            name: "a,b+ä".into(),
            after: Some(JobId(9)),
            oldest_first: true,
            max: 1000,
        };
        assert_eq!(Filter::parse(all).expect("all terms"), meant);
        for bad in
            ["", "x", "state=", "why=x", "uid=ann", "name=%2", "name=%ff", "max=0", "max=1001", "order=up"]
        {
            let refused = Filter::parse(bad).expect_err(bad).to_string();
            assert!(refused.contains(&format!("invalid filter term {bad:?}")), "{refused}");
        }
    }

    #[test]
    fn the_help_has_each_word() {
        let states = JobState::ALL.map(|state| state.to_string());
        assert!(states.iter().all(|state| Filter::HELP.contains(state)));
        assert!(Filter::HELP.contains(&WHY_KINDS.join(", ")));
    }
}
