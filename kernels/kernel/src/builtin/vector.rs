//! Built-in kernels that make a single pass over vectors.

use std::ops::{Add, AddAssign, Mul};

use super::{BuiltinKernel, Element, chunk_len, file_parameter, in_parallel, scalar_parameter, typed_name};
use crate::KernelError;
use crate::manifest::Direction::{In, InOut, Out};

/// The number of partial sums that are used to add up a vector. The sums are independent, so the CPU can run
/// their additions in parallel.
const LANES: usize = 16;

/// `copy(from, to)` copies one file to the start of another.
pub(super) fn copy() -> BuiltinKernel {
    BuiltinKernel {
        name: "copy".to_owned(),
        parameters: vec![file_parameter::<u8>("from", In, &[]), file_parameter::<u8>("to", Out, &[])],
        for_gpu: None,
        run: |values| {
            let (from, to) = (values.read::<u8>(0)?, values.write::<u8>(1)?);
            let to = checked_prefix("to", to, from.len())?;
            let part = chunk_len(from.len());
            in_parallel(from.chunks(part).zip(to.chunks_mut(part)), |(from, to)| to.copy_from_slice(from));
            Ok(())
        },
    }
}

/// `fill(x, value)` sets every element of x to the value.
pub(super) fn fill<T: Element>() -> BuiltinKernel {
    BuiltinKernel {
        name: typed_name::<T>("fill"),
        parameters: vec![file_parameter::<T>("x", Out, &[]), scalar_parameter::<T>("value")],
        for_gpu: None,
        run: |values| {
            let (x, value) = (values.write::<T>(0)?, values.number::<T>(1));
            in_parallel(x.chunks_mut(chunk_len(x.len())), |x| x.fill(value));
            Ok(())
        },
    }
}

/// `axpy(a, x, y)` computes `y[i] += a * x[i]` for every element of x.
pub(super) fn axpy<T: Element + Mul<Output = T> + Add<Output = T>>() -> BuiltinKernel {
    BuiltinKernel {
        name: typed_name::<T>("axpy"),
        parameters: vec![
            scalar_parameter::<T>("a"),
            file_parameter::<T>("x", In, &[]),
            file_parameter::<T>("y", InOut, &[]),
        ],
        for_gpu: None,
        run: |values| {
            let (a, x, y) = (values.number::<T>(0), values.read::<T>(1)?, values.write::<T>(2)?);
            let y = checked_prefix("y", y, x.len())?;
            let part = chunk_len(x.len());
            in_parallel(x.chunks(part).zip(y.chunks_mut(part)), |(x, y)| {
                x.iter().zip(y).for_each(|(&x, y)| *y = a * x + *y);
            });
            Ok(())
        },
    }
}

/// `reduce(x, sum)` adds up the elements of x in the 64-bit accumulator type `S`.
pub(super) fn reduce<T: Element, S: Element + From<T> + AddAssign + Default>() -> BuiltinKernel {
    BuiltinKernel {
        name: typed_name::<T>("reduce"),
        parameters: vec![file_parameter::<T>("x", In, &[]), file_parameter::<S>("sum", Out, &[])],
        for_gpu: None,
        run: |values| {
            let (x, sum) = (values.read::<T>(0)?, values.write::<S>(1)?);
            let parts = in_parallel(x.chunks(chunk_len(x.len())), |x| {
                let (mut lanes, (rows, rest)) = ([S::default(); LANES], x.as_chunks::<LANES>());
                rows.iter()
                    .for_each(|row| lanes.iter_mut().zip(row).for_each(|(lane, &x)| *lane += x.into()));
                lanes.iter_mut().zip(rest).for_each(|(lane, &x)| *lane += x.into());
                lanes
            });
            let mut whole = S::default();
            parts.into_iter().flatten().for_each(|lane| whole += lane);
            checked_prefix("sum", sum, 1)?[0] = whole;
            Ok(())
        },
    }
}

/// `histogram(x, counts, low, high)` counts the elements of x in bins of equal width between low and high.
pub(super) fn histogram<T: Element + Into<f64>>() -> BuiltinKernel {
    BuiltinKernel {
        name: typed_name::<T>("histogram"),
        parameters: vec![
            file_parameter::<T>("x", In, &[]),
            file_parameter::<u64>("counts", Out, &[]),
            scalar_parameter::<f64>("low"),
            scalar_parameter::<f64>("high"),
        ],
        for_gpu: None,
        run: |values| {
            let (x, counts) = (values.read::<T>(0)?, values.write::<u64>(1)?);
            let (low, high) = (values.number::<f64>(2), values.number::<f64>(3));
            if !(high - low).is_finite() || low >= high {
                return Err(KernelError::new(format!("low = {low} must be less than high = {high}")));
            }
            let (bins, scale) = (counts.len(), counts.len() as f64 / (high - low));
            let parts = in_parallel(x.chunks(chunk_len(x.len())), |x| {
                let mut counts = vec![0u64; bins];
                for value in x.iter().map(|&x| x.into()).filter(|x| (low..high).contains(x)) {
                    // Clamp the index, because rounding can push it just past the last bin.
                    counts[(((value - low) * scale) as usize).min(bins - 1)] += 1;
                }
                counts
            });
            counts.fill(0);
            for part in parts {
                counts.iter_mut().zip(part).for_each(|(all, count)| *all += count);
            }
            Ok(())
        },
    }
}

/// Returns the first `length` elements of a kernel's file argument. Fails if the file is too short. The
/// `name` parameter identifies the argument in the error message.
fn checked_prefix<'a, T: Element>(
    name: &str,
    elements: &'a mut [T],
    length: usize,
) -> Result<&'a mut [T], KernelError> {
    let (bytes, given) = (length * size_of::<T>(), size_of_val(elements));
    elements.get_mut(..length).ok_or_else(|| {
        KernelError::new(format!("{name}: the kernel needs {bytes} bytes, but the file has {given}"))
    })
}
