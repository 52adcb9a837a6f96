//! Built-in kernels that make a single pass over vectors.

use std::ops::{Add, AddAssign, Mul};

use super::{Element, Kernel, named, number, part, region, together};
use crate::Failed;
use crate::manifest::Direction::{In, InOut, Out};

/// The number of independent partial sums, which lets the CPU overlap additions.
const LANES: usize = 16;

/// `copy(from, to)` copies one file to the start of another.
pub(super) fn copy() -> Kernel {
    Kernel {
        name: "copy".to_owned(),
        parameters: vec![region::<u8>("from", In, &[]), region::<u8>("to", Out, &[])],
        run: |values| {
            let (from, to) = (values.read::<u8>(0)?, values.write::<u8>(1)?);
            let to = as_long("to", to, from.len())?;
            let part = part(from.len());
            together(from.chunks(part).zip(to.chunks_mut(part)), |(from, to)| to.copy_from_slice(from));
            Ok(())
        },
    }
}

/// `fill(x, value)` sets every element of x to the value.
pub(super) fn fill<T: Element>() -> Kernel {
    Kernel {
        name: named::<T>("fill"),
        parameters: vec![region::<T>("x", Out, &[]), number::<T>("value")],
        run: |values| {
            let (x, value) = (values.write::<T>(0)?, values.number::<T>(1));
            together(x.chunks_mut(part(x.len())), |x| x.fill(value));
            Ok(())
        },
    }
}

/// `axpy(a, x, y)` computes `y[i] += a * x[i]` for every element of x.
pub(super) fn axpy<T: Element + Mul<Output = T> + Add<Output = T>>() -> Kernel {
    Kernel {
        name: named::<T>("axpy"),
        parameters: vec![number::<T>("a"), region::<T>("x", In, &[]), region::<T>("y", InOut, &[])],
        run: |values| {
            let (a, x, y) = (values.number::<T>(0), values.read::<T>(1)?, values.write::<T>(2)?);
            let y = as_long("y", y, x.len())?;
            let part = part(x.len());
            together(x.chunks(part).zip(y.chunks_mut(part)), |(x, y)| {
                x.iter().zip(y).for_each(|(&x, y)| *y = a * x + *y);
            });
            Ok(())
        },
    }
}

/// `reduce(x, sum)` adds up the elements of x in the 64-bit accumulator type `S`.
pub(super) fn reduce<T: Element, S: Element + From<T> + AddAssign + Default>() -> Kernel {
    Kernel {
        name: named::<T>("reduce"),
        parameters: vec![region::<T>("x", In, &[]), region::<S>("sum", Out, &[])],
        run: |values| {
            let (x, sum) = (values.read::<T>(0)?, values.write::<S>(1)?);
            let parts = together(x.chunks(part(x.len())), |x| {
                let (mut lanes, rows) = ([S::default(); LANES], x.chunks_exact(LANES));
                let rest = rows.remainder();
                rows.for_each(|row| lanes.iter_mut().zip(row).for_each(|(lane, &x)| *lane += x.into()));
                lanes.iter_mut().zip(rest).for_each(|(lane, &x)| *lane += x.into());
                lanes
            });
            let mut whole = S::default();
            parts.into_iter().flatten().for_each(|lane| whole += lane);
            as_long("sum", sum, 1)?[0] = whole;
            Ok(())
        },
    }
}

/// `histogram(x, counts, low, high)` counts the elements of x in bins of equal width between low and high.
pub(super) fn histogram<T: Element + Into<f64>>() -> Kernel {
    Kernel {
        name: named::<T>("histogram"),
        parameters: vec![
            region::<T>("x", In, &[]),
            region::<u64>("counts", Out, &[]),
            number::<f64>("low"),
            number::<f64>("high"),
        ],
        run: |values| {
            let (x, counts) = (values.read::<T>(0)?, values.write::<u64>(1)?);
            let (low, high) = (values.number::<f64>(2), values.number::<f64>(3));
            if !(high - low).is_finite() || low >= high {
                return Err(Failed::new(format!("low = {low} must be less than high = {high}")));
            }
            let (bins, scale) = (counts.len(), counts.len() as f64 / (high - low));
            let parts = together(x.chunks(part(x.len())), |x| {
                let mut counts = vec![0u64; bins];
                for value in x.iter().map(|&x| x.into()).filter(|x| (low..high).contains(x)) {
                    // Rounding can produce an index just past the last bin.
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

/// Returns the first `length` elements of the file argument `name`, or an error if the file is too short.
fn as_long<'a, T: Element>(name: &str, region: &'a mut [T], length: usize) -> Result<&'a mut [T], Failed> {
    let (bytes, given) = (length * size_of::<T>(), size_of_val(region));
    region.get_mut(..length).ok_or_else(|| {
        Failed::new(format!("{name}: the kernel needs {bytes} bytes, but the file has {given}"))
    })
}
