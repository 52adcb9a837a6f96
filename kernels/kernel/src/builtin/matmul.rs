//! `matmul(a, b, c, m, k, n)` stores in c the product of a (m × k) and b (k × n). All matrices are row-major.

use super::{
    BuiltinKernel, Element, GpuVersion, chunk_len, file_parameter, in_parallel, scalar_parameter, typed_name,
};
use crate::KernelError;
use crate::manifest::Direction::{In, Out};
use crate::manifest::{Manifest, Parameter, Source};
use crate::registry::RegistryKernel;
use crate::values::KernelArguments;

/// The side of the square part of the product that one block of a GPU computes.
const TILE: usize = 64;
/// The dimensions of a block. They must match `SIDE` in `matmul.cu`.
const BLOCK: [u32; 3] = [16, 16, 1];

/// An element type that the `matrixmultiply` crate supports.
pub(super) trait Factor: Element {
    /// Computes some rows of the product and stores them in `c`. `a` holds the same rows of the left matrix,
    /// and `b` holds the whole right matrix.
    fn rows(a: &[Self], b: &[Self], c: &mut [Self], k: usize, n: usize);
}

macro_rules! factor {
    ($type:ty, $multiply:path) => {
        impl Factor for $type {
            fn rows(a: &[Self], b: &[Self], c: &mut [Self], k: usize, n: usize) {
                let m = c.len() / n;
                assert!(a.len() >= m * k && b.len() >= k * n);
                let (k_step, n_step) = (k.cast_signed(), n.cast_signed());
                #[expect(unsafe_code, reason = "the library takes pointers")]
                // SAFETY: the assertion above and the row-major strides keep all accesses within the three
                // slices, and `c` is borrowed exclusively.
                unsafe {
                    $multiply(
                        m,
                        k,
                        n,
                        1.0,
                        a.as_ptr(),
                        k_step,
                        1,
                        b.as_ptr(),
                        n_step,
                        1,
                        0.0,
                        c.as_mut_ptr(),
                        n_step,
                        1,
                    );
                }
            }
        }
    };
}
factor!(f32, matrixmultiply::sgemm);
factor!(f64, matrixmultiply::dgemm);

pub(super) fn matmul<T: Factor>() -> BuiltinKernel {
    BuiltinKernel {
        name: typed_name::<T>("matmul"),
        parameters: parameters::<T>(),
        for_gpu: Some(for_gpu::<T>),
        run: |values| {
            let [m, k, n] = dimensions(values)?;
            let (a, b, c) = (values.read::<T>(0)?, values.read::<T>(1)?, values.write::<T>(2)?);
            let rows = chunk_len(m);
            let parts = a[..m * k].chunks(rows * k).zip(c[..m * n].chunks_mut(rows * n));
            in_parallel(parts, |(a, c)| T::rows(a, b, c, k, n));
            Ok(())
        },
    }
}

fn parameters<T: Factor>() -> Vec<Parameter> {
    vec![
        file_parameter::<T>("a", In, &["m", "k"]),
        file_parameter::<T>("b", In, &["k", "n"]),
        file_parameter::<T>("c", Out, &["m", "n"]),
        scalar_parameter::<u64>("m"),
        scalar_parameter::<u64>("k"),
        scalar_parameter::<u64>("n"),
    ]
}

/// Returns m, k and n. The shapes were checked against the file sizes, so their products cannot overflow.
fn dimensions(values: &KernelArguments) -> Result<[usize; 3], KernelError> {
    let all = [3, 4, 5].map(|at| values.number::<u64>(at) as usize);
    if all.contains(&0) { Err(KernelError::new("m, k and n must be greater than 0")) } else { Ok(all) }
}

fn for_gpu<T: Factor>(values: &KernelArguments) -> Result<GpuVersion, KernelError> {
    let [m, _, n] = dimensions(values)?;
    // This fails if the product is also a factor, which blocks would overwrite while others read it.
    values.read::<T>(2)?;
    let blocks = u32::try_from(m.div_ceil(TILE) * n.div_ceil(TILE))
        .map_err(|_| KernelError::new(format!("a product of {m} by {n} elements is too large for a GPU")))?;
    let manifest = Manifest {
        entry: "matmul".to_owned(),
        source: Source { cuda: Some("matmul.cu".to_owned()), ..Source::default() },
        split: None,
        shared_bytes: None,
        arguments: parameters::<T>(),
    };
    let text =
        format!("#define T {}\n#define TILE {TILE}\n{}", T::NUMBER.c_type(), include_str!("matmul.cu"));
    Ok(GpuVersion { kernel: RegistryKernel::built_in(manifest, text), grid: [blocks, 1, 1], block: BLOCK })
}
