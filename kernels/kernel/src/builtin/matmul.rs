//! `matmul(a, b, c, m, k, n)` stores in c the product of a (m × k) and b (k × n). All matrices are row-major.

use super::{BuiltinKernel, Element, chunk_len, file_parameter, in_parallel, scalar_parameter, typed_name};
use crate::KernelError;
use crate::manifest::Direction::{In, Out};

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
        parameters: vec![
            file_parameter::<T>("a", In, &["m", "k"]),
            file_parameter::<T>("b", In, &["k", "n"]),
            file_parameter::<T>("c", Out, &["m", "n"]),
            scalar_parameter::<u64>("m"),
            scalar_parameter::<u64>("k"),
            scalar_parameter::<u64>("n"),
        ],
        run: |values| {
            // The shapes were checked against the file sizes, so the products of these dimensions cannot
            // overflow.
            let [m, k, n] = [3, 4, 5].map(|at| values.number::<u64>(at) as usize);
            if m == 0 || k == 0 || n == 0 {
                return Err(KernelError::new("m, k and n must be greater than 0"));
            }
            let (a, b, c) = (values.read::<T>(0)?, values.read::<T>(1)?, values.write::<T>(2)?);
            let rows = chunk_len(m);
            let parts = a[..m * k].chunks(rows * k).zip(c[..m * n].chunks_mut(rows * n));
            in_parallel(parts, |(a, c)| T::rows(a, b, c, k, n));
            Ok(())
        },
    }
}
