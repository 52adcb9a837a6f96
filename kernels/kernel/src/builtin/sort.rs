//! `sort(x)` sorts x in place in ascending order. NaNs go to the ends, following the total order of IEEE 754.

use std::thread;

use super::{Element, Kernel, named, region};
use crate::cores;
use crate::manifest::Direction::InOut;

pub(super) fn sort<T: Element>() -> Kernel {
    Kernel {
        name: named::<T>("sort"),
        parameters: vec![region::<T>("x", InOut, &[])],
        run: |values| {
            halves(values.write::<T>(0)?, cores());
            Ok(())
        },
    }
}

/// Partitions `x` around its median, and then sorts the two halves in parallel.
fn halves<T: Element>(x: &mut [T], threads: usize) {
    if threads < 2 || x.len() < 2 {
        return x.sort_unstable_by(T::order);
    }
    let (left, _, right) = x.select_nth_unstable_by(x.len() / 2, T::order);
    thread::scope(|scope| {
        scope.spawn(|| halves(left, threads / 2));
        halves(right, threads - threads / 2);
    });
}
