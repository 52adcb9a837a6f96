//! `sort(x)` sorts x in place in ascending order. NaNs go to the ends, following the total order of IEEE 754.

use std::thread;

use super::{BuiltinKernel, Element, file_parameter, typed_name};
use crate::cores;
use crate::manifest::Direction::InOut;

pub(super) fn sort<T: Element>() -> BuiltinKernel {
    BuiltinKernel {
        name: typed_name::<T>("sort"),
        parameters: vec![file_parameter::<T>("x", InOut, &[])],
        for_gpu: None,
        run: |values| {
            parallel_sort(values.write::<T>(0)?, cores());
            Ok(())
        },
    }
}

/// Partitions `x` around its median, and then sorts the two halves in parallel.
fn parallel_sort<T: Element>(x: &mut [T], threads: usize) {
    if threads < 2 || x.len() < 2 {
        return x.sort_unstable_by(T::order);
    }
    let (left, _, right) = x.select_nth_unstable_by(x.len() / 2, T::order);
    thread::scope(|scope| {
        scope.spawn(|| parallel_sort(left, threads / 2));
        parallel_sort(right, threads - threads / 2);
    });
}
