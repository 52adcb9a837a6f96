//! The tasks of an array job, and how they are written.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;

use kos_types::limits;

use crate::units::digits;

/// The tasks of one job: `first`, `first + step`, … up to `last`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Array {
    /// The number of the first task.
    pub first: u32,
    /// Between one number and the next.
    pub step: u32,
    /// How many there are.
    pub count: u32,
    /// How many processes may run at once.
    pub at_once: u32,
    /// How many of them one process runs, one after another: for everybody but their program those are one task.
    pub batch: u32,
    /// Their numbers where no step leads from one to the next.
    pub listed: Option<Arc<[u32]>>,
}

impl Array {
    /// What a job is that asks for no array.
    pub const ONE: Self = Self { first: 0, step: 1, count: 1, at_once: 1, batch: 1, listed: None };

    /// How many batches there are.
    #[must_use]
    pub const fn batches(&self) -> u32 {
        self.count.div_ceil(self.batch)
    }

    /// The number of the first task of the batch at a position.
    #[must_use]
    pub fn number(&self, index: u32) -> u32 {
        let counted = || self.first + index * self.batch * self.step;
        self.listed.as_ref().map_or_else(counted, |listed| listed[index as usize])
    }

    /// The position of the batch that has the task of a number.
    #[must_use]
    pub fn index(&self, number: u32) -> Option<u32> {
        if let Some(listed) = &self.listed {
            return listed.iter().position(|&own| own == number).and_then(|at| u32::try_from(at).ok());
        }
        let beyond = number.checked_sub(self.first).filter(|beyond| beyond % self.step == 0)?;
        Some(beyond / self.step).filter(|&at| at < self.count).map(|at| at / self.batch)
    }

    /// The number of the last one of that batch.
    #[must_use]
    pub fn last(&self, index: u32) -> u32 {
        let end = self.count.min((index + 1) * self.batch);
        let counted = || self.first + (end - 1) * self.step;
        self.listed.as_ref().map_or_else(counted, |listed| listed[index as usize])
    }
}

/// `FIRST-LAST`, with `:STEP` and `%AT_ONCE` behind it; or a count, for tasks from 0 on.
pub(super) fn parse(value: &str) -> Result<Array, String> {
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

/// As Slurm has it: numbers and ranges with commas between them, and a single number is that of the one task.
pub(super) fn parse_list(value: &str) -> Result<Array, String> {
    let (ranges, at_once) = value.split_once('%').map_or((value, None), |(ranges, n)| (ranges, Some(n)));
    let range = |one: &str| {
        let one = if digits(one).is_some() { format!("{one}-{one}") } else { String::from(one) };
        parse(&at_once.map_or_else(|| one.clone(), |at_once| format!("{one}%{at_once}")))
            .map_err(|why| format!("{value}: {why}"))
    };
    if !ranges.contains(',') {
        return range(ranges);
    }
    let (mut numbers, mut count, mut at_once) = (BTreeSet::new(), 0_u32, 1);
    for one in ranges.split(',') {
        let array = range(one)?;
        // Those that are named twice are counted twice, so that a short text takes no long time.
        count += array.count;
        if count > limits::JOB_TASKS_MAX {
            return Err(format!("{value}: an array can have at most {} tasks", limits::JOB_TASKS_MAX));
        }
        numbers.extend((0..array.count).map(|index| array.number(index)));
        at_once = array.at_once;
    }
    let listed: Arc<[u32]> = numbers.into_iter().collect();
    // No more than was counted.
    let count = listed.len() as u32;
    Ok(Array { first: listed[0], count, at_once, listed: Some(listed), ..Array::ONE })
}
