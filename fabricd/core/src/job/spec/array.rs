//! Array jobs: the numbering of their tasks, and the syntax of the `array` key.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;

use kos_types::limits;
use kos_types::units::digits;

/// The task numbers of an array job. They are `first`, `first + step`, `first + 2 * step` and so on. `count`
/// is the number of tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Array {
    /// The number of the first task.
    pub first: u32,
    /// The difference between consecutive task numbers.
    pub step: u32,
    /// The number of tasks in the array.
    pub count: u32,
    /// How many processes may run at once.
    pub at_once: u32,
    /// The batch size. A batch is a group of array elements that one process handles in sequence. The
    /// scheduler and the job's records treat each batch as a single task.
    pub batch: u32,
    /// The explicit task numbers, if they were given as a list instead of a single range.
    pub listed: Option<Arc<[u32]>>,
}

impl Array {
    /// A single task with the number 0.
    pub const ONE: Self = Self { first: 0, step: 1, count: 1, at_once: 1, batch: 1, listed: None };

    /// Returns the number of batches. A batch is a group of array elements that one process handles. The
    /// scheduler sees each batch as one task.
    #[must_use]
    pub const fn batches(&self) -> u32 {
        self.count.div_ceil(self.batch)
    }

    /// Returns the first task number of the batch with the given index. A batch is a group of array tasks
    /// that one process runs in sequence.
    #[must_use]
    pub fn number(&self, index: u32) -> u32 {
        let counted = || self.first + index * self.batch * self.step;
        self.listed.as_ref().map_or_else(counted, |listed| listed[index as usize])
    }

    /// Returns the index of the batch that contains task `number`. A batch is a group of array tasks that one
    /// process runs in sequence.
    #[must_use]
    pub fn index(&self, number: u32) -> Option<u32> {
        if let Some(listed) = &self.listed {
            return listed.iter().position(|&own| own == number).and_then(|at| u32::try_from(at).ok());
        }
        let beyond = number.checked_sub(self.first).filter(|beyond| beyond % self.step == 0)?;
        Some(beyond / self.step).filter(|&at| at < self.count).map(|at| at / self.batch)
    }

    /// Returns the last task number of the batch with the given index.
    #[must_use]
    pub fn last(&self, index: u32) -> u32 {
        let end = self.count.min((index + 1) * self.batch);
        let counted = || self.first + (end - 1) * self.step;
        self.listed.as_ref().map_or_else(counted, |listed| listed[index as usize])
    }
}

/// Parses the key `array`: a list of numbers and ranges, or else what [`parse`] accepts.
pub(super) fn parse_key(value: &str) -> Result<Array, String> {
    if value.contains(',') { parse_list(value) } else { parse(value) }
}

/// Parses `FIRST-LAST[:STEP][%AT_ONCE]`, or a plain count of tasks numbered from 0.
fn parse(value: &str) -> Result<Array, String> {
    let (range, at_once) = value.split_once('%').map_or((value, None), |(range, n)| (range, Some(n)));
    let (range, step) = range.split_once(':').map_or((range, "1"), |(range, step)| (range, step));
    let number = |text: &str| digits(text).and_then(|number| u32::try_from(number).ok());
    let ends = match range.split_once('-') {
        Some((first, last)) => number(first).zip(number(last)),
        None => number(range).and_then(|count| Some((0, count.checked_sub(1)?))),
    };
    let at_once = at_once.map_or(Some(u32::MAX), number).filter(|&n| n > 0);
    let found = ends.zip(number(step).filter(|&step| step > 0)).zip(at_once);
    let found = found.filter(|&(((first, last), _), _)| first <= last);
    let (((first, last), step), at_once) = found.ok_or_else(|| {
        format!("{value}: expected a count or FIRST-LAST[:STEP][%AT_ONCE], such as 0-99 or 1-100:10%4")
    })?;
    let beyond_first = (last - first) / step;
    if beyond_first >= limits::JOB_TASKS_MAX {
        return Err(format!("{value}: an array can have at most {} tasks", limits::JOB_TASKS_MAX));
    }
    Ok(Array { first, step, count: beyond_first + 1, at_once, ..Array::ONE })
}

/// Parses Slurm's array syntax: comma-separated numbers and ranges. In this syntax, `5` means the one task
/// numbered 5, not five tasks.
pub(super) fn parse_list(value: &str) -> Result<Array, String> {
    let (ranges, at_once) = value.split_once('%').map_or((value, None), |(ranges, n)| (ranges, Some(n)));
    let range = |one: &str, at_once: Option<&str>| {
        let one = if digits(one).is_some() { format!("{one}-{one}") } else { String::from(one) };
        parse(&at_once.map_or_else(|| one.clone(), |at_once| format!("{one}%{at_once}")))
            .map_err(|why| format!("{value}: {why}"))
    };
    let Some((first, _)) = ranges.split_once(',') else { return range(ranges, at_once) };
    let at_once = range(first, at_once)?.at_once;
    let (mut numbers, mut count) = (BTreeSet::new(), 0_u32);
    for one in ranges.split(',') {
        let array = range(one, None)?;
        // Count duplicates against the limit too, so that repeating a large range cannot make parsing slow.
        count += array.count;
        if count > limits::JOB_TASKS_MAX {
            return Err(format!("{value}: an array can have at most {} tasks", limits::JOB_TASKS_MAX));
        }
        numbers.extend((0..array.count).map(|index| array.number(index)));
    }
    let listed: Arc<[u32]> = numbers.into_iter().collect();
    // The cast is safe because the length is at most `JOB_TASKS_MAX`.
    let count = listed.len() as u32;
    Ok(Array { first: listed[0], count, at_once, listed: Some(listed), ..Array::ONE })
}
