//! Files of the control tree whose names are questions: each that is looked up is there.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};

use kos_types::lock;

/// Their numbers have this bit and those below: above the tree's entries, below the files of jobs.
const MARK: u64 = 1 << 45;
/// Names that are remembered. The kernel looks an older one up again.
const KEPT_MAX: usize = 4096;

/// The directory that a name was looked up in, and the name.
type Question = (usize, Arc<str>);

/// Those that were asked last.
#[derive(Default)]
pub(crate) struct Questions {
    /// Another process gives other numbers, so that what the kernel has of an earlier one means nothing.
    hasher: RandomState,
    kept: Mutex<(HashMap<u64, Question>, VecDeque<u64>)>,
}

impl Questions {
    /// The number of a question, the same each time.
    pub(crate) fn number(&self, dir: usize, name: &str) -> u64 {
        let number = MARK | self.hasher.hash_one((dir, name)) & (MARK - 1);
        let (all, order) = &mut *lock(&self.kept);
        if all.insert(number, (dir, name.into())).is_none() {
            order.push_back(number);
        }
        if order.len() > KEPT_MAX {
            order.pop_front().and_then(|oldest| all.remove(&oldest));
        }
        number
    }

    pub(crate) fn find(&self, number: u64) -> Option<Question> {
        (number & MARK != 0).then(|| lock(&self.kept).0.get(&number).cloned())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_is_forgotten_and_comes_back_with_its_number() {
        let questions = Questions::default();
        let first = questions.number(3, "all");
        assert_eq!(questions.find(first), Some((3, "all".into())));
        for other in 0..KEPT_MAX {
            questions.number(3, &other.to_string());
        }
        assert_eq!((questions.find(first), questions.find(3)), (None, None));
        assert_eq!(questions.number(3, "all"), first);
    }
}
