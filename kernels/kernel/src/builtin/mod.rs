//! Built-in compute kernels, which need no source file or compiler.
//!
//! Each kernel divides its work among all cores. The same file must not be passed twice, because each file is
//! accessed as a separate Rust slice.
//!
//! The `vector` module has the kernels that make a single pass over their data. The modules `matmul` and
//! `sort` have one kernel each. Only `matmul` also runs on GPUs, because the others take less time on CPUs than
//! copying their files to a GPU does.

mod matmul;
mod sort;
mod vector;

use std::cmp::Ordering;
use std::thread;

use super::manifest::{Direction, Extent, Number, Parameter};
use super::registry::RegistryKernel;
use super::values::KernelArguments;
use super::{KernelError, cores};

/// A built-in kernel, instantiated for one element type.
pub(super) struct BuiltinKernel {
    name: String,
    pub(super) parameters: Vec<Parameter>,
    pub(super) run: fn(&KernelArguments) -> Result<(), KernelError>,
    pub(super) for_gpu: Option<ForGpu>,
}

type ForGpu = fn(&KernelArguments) -> Result<GpuVersion, KernelError>;

/// The CUDA version of a built-in kernel, with the launch dimensions for the given arguments.
pub(super) struct GpuVersion {
    pub(super) kernel: RegistryKernel,
    pub(super) grid: [u32; 3],
    pub(super) block: [u32; 3],
}

/// A numeric type that can be stored in a mapped file. Every bit pattern must be a valid value.
pub(super) trait Element: Copy + Send + Sync + 'static {
    const NUMBER: Number;
    /// Decodes a value from the leading bytes, in native byte order.
    fn of(bytes: [u8; 8]) -> Self;
    /// Compares two values in a total order that includes NaN.
    fn order(&self, other: &Self) -> Ordering;
}

macro_rules! element {
    ($($type:ty, $number:ident, $order:path;)*) => {$(
        impl Element for $type {
            const NUMBER: Number = Number::$number;
            fn of(bytes: [u8; 8]) -> Self {
                let (own, _) = bytes.split_at(size_of::<Self>());
                own.try_into().map_or(Self::default(), Self::from_ne_bytes)
            }
            fn order(&self, other: &Self) -> Ordering {
                $order(self, other)
            }
        }
    )*};
}
element! {
    u8, U8, Ord::cmp;
    i32, I32, Ord::cmp;
    i64, I64, Ord::cmp;
    u64, U64, Ord::cmp;
    f32, F32, f32::total_cmp;
    f64, F64, f64::total_cmp;
}

fn all() -> Vec<BuiltinKernel> {
    vec![
        vector::copy(),
        vector::fill::<f32>(),
        vector::fill::<f64>(),
        vector::fill::<i32>(),
        vector::axpy::<f32>(),
        vector::axpy::<f64>(),
        vector::reduce::<f32, f64>(),
        vector::reduce::<f64, f64>(),
        vector::reduce::<i32, i64>(),
        vector::histogram::<f32>(),
        vector::histogram::<f64>(),
        vector::histogram::<i32>(),
        matmul::matmul::<f32>(),
        matmul::matmul::<f64>(),
        sort::sort::<f32>(),
        sort::sort::<f64>(),
        sort::sort::<i32>(),
    ]
}

pub(super) fn find(name: &str) -> Option<BuiltinKernel> {
    all().into_iter().find(|kernel| kernel.name == name)
}

/// Lists the built-in kernels, for the error message about an unknown kernel.
pub(super) fn names() -> String {
    all().iter().map(|kernel| kernel.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Appends the element type to a kernel name, as in `sort_f32`.
fn typed_name<T: Element>(name: &str) -> String {
    format!("{name}_{}", format!("{:?}", T::NUMBER).to_lowercase())
}

fn file_parameter<T: Element>(name: &str, direction: Direction, shape: &[&str]) -> Parameter {
    let shape = shape.iter().map(|&extent| Extent::Name(extent.to_owned())).collect();
    Parameter { name: name.to_owned(), kind: T::NUMBER, direction: Some(direction), shape }
}

fn scalar_parameter<T: Element>(name: &str) -> Parameter {
    Parameter { name: name.to_owned(), kind: T::NUMBER, direction: None, shape: Vec::new() }
}

/// Returns the chunk length that divides `length` elements into one chunk per core.
fn chunk_len(length: usize) -> usize {
    length.div_ceil(cores()).max(1)
}

/// Runs `work` on each item in a separate thread, and returns the results in order.
pub(super) fn in_parallel<T: Send, R: Send>(
    parts: impl Iterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = parts.map(|part| scope.spawn(move || work(part))).collect();
        let ended = threads.into_iter().map(|thread| thread.join());
        ended.map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}
