//! Multiplies shards by a matrix over GF(256), which is the arithmetic of both encoding and decoding.
//!
//! The Reed-Solomon library supplies the coefficients. Its own loop reads and rewrites each output once for
//! every input. With AVX2, this module instead keeps two outputs in registers while it reads the inputs once.

use reed_solomon_erasure::galois_8;

/// One row of the matrix. It describes an output as a weighted sum of the inputs.
pub(crate) struct Row(Vec<Coefficient>);

/// The products of one coefficient with every value of a byte's low four bits, and of its high four bits.
type Coefficient = [[u8; 16]; 2];

impl Row {
    pub(crate) fn new(coefficients: &[u8]) -> Self {
        let products = |&by: &u8| {
            [0, 4].map(|shift| std::array::from_fn(|bits| galois_8::mul(by, (bits as u8) << shift)))
        };
        Self(coefficients.iter().map(products).collect())
    }
}

/// Overwrites each output with the result of its row. All inputs and outputs must have the same length.
pub(crate) fn multiply(rows: &[Row], inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
    for (rows, outputs) in rows.chunks(2).zip(outputs.chunks_mut(2)) {
        let done = multiply_vectorized(rows, inputs, outputs);
        for (row, output) in rows.iter().zip(outputs).filter(|(_, output)| done < output.len()) {
            output[done..].fill(0);
            for ([low, _], input) in row.0.iter().zip(inputs) {
                galois_8::mul_slice_xor(low[1], &input[done..], &mut output[done..]);
            }
        }
    }
}

/// Computes the start of one or two outputs, and returns how many bytes of each are complete.
#[cfg(target_arch = "x86_64")]
fn multiply_vectorized(rows: &[Row], inputs: &[&[u8]], outputs: &mut [&mut [u8]]) -> usize {
    if !is_x86_feature_detected!("avx2") {
        return 0;
    }
    let multiply = if rows.len() == 2 { avx2::multiply::<2> } else { avx2::multiply::<1> };
    #[expect(unsafe_code, reason = "AVX2 support is detected at run time")]
    // SAFETY: AVX2 support was checked above.
    unsafe {
        multiply(rows, inputs, outputs)
    }
}

#[cfg(not(target_arch = "x86_64"))]
const fn multiply_vectorized(_: &[Row], _: &[&[u8]], _: &mut [&mut [u8]]) -> usize {
    0
}

#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "converts between byte arrays and vectors")]
mod avx2 {
    use std::arch::x86_64::{
        __m256i, _mm256_and_si256, _mm256_set1_epi8, _mm256_setzero_si256, _mm256_shuffle_epi8,
        _mm256_srli_epi64, _mm256_xor_si256,
    };
    use std::mem::transmute;

    use super::Row;

    /// The loop handles one cache line of each shard at a time.
    const LINE: usize = 64;

    const fn vectors(bytes: [u8; LINE]) -> [__m256i; 2] {
        // SAFETY: The types have the same size, and every bit pattern is valid for both.
        unsafe { transmute(bytes) }
    }

    const fn bytes(vectors: [__m256i; 2]) -> [u8; LINE] {
        // SAFETY: The types have the same size, and every bit pattern is valid for both.
        unsafe { transmute(vectors) }
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn multiply<const ROWS: usize>(
        rows: &[Row],
        inputs: &[&[u8]],
        outputs: &mut [&mut [u8]],
    ) -> usize {
        // A shuffle looks bytes up separately in each half of a vector, so each table appears twice.
        let tables = |row: usize, input: usize| {
            vectors(std::array::from_fn(|at| rows[row].0[input][at / 32][at % 16]))
        };
        let inputs: Vec<(_, [_; ROWS])> = (0..inputs.len())
            .map(|input| (inputs[input].as_chunks::<LINE>().0, std::array::from_fn(|row| tables(row, input))))
            .collect();
        let (lines, mask) = (outputs[0].len() / LINE, _mm256_set1_epi8(0x0f));
        for line in 0..lines {
            let mut sums = [[_mm256_setzero_si256(); 2]; ROWS];
            for (input, tables) in &inputs {
                for (half, &data) in vectors(input[line]).iter().enumerate() {
                    let (low, high) =
                        (_mm256_and_si256(data, mask), _mm256_and_si256(_mm256_srli_epi64::<4>(data), mask));
                    for (sum, table) in sums.iter_mut().zip(tables) {
                        let product = _mm256_xor_si256(
                            _mm256_shuffle_epi8(table[0], low),
                            _mm256_shuffle_epi8(table[1], high),
                        );
                        sum[half] = _mm256_xor_si256(sum[half], product);
                    }
                }
            }
            for (output, sum) in outputs[..ROWS].iter_mut().zip(sums) {
                output.as_chunks_mut().0[line] = bytes(sum);
            }
        }
        lines * LINE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_equals_bytewise_arithmetic() {
        let mut random = blake3::Hasher::new().finalize_xof();
        let mut table = |count: usize, len: usize| {
            let mut all = vec![vec![0; len]; count];
            all.iter_mut().for_each(|bytes| random.fill(bytes));
            all
        };
        for (k, m, len) in [(1, 1, 1), (4, 2, 4096), (3, 3, 63), (5, 3, 200), (16, 4, 1000)] {
            let (inputs, weights, mut outputs) = (table(k, len), table(m, k), table(m, len));
            let rows: Vec<_> = weights.iter().map(|weights| Row::new(weights)).collect();
            multiply(
                &rows,
                &Vec::from_iter(inputs.iter().map(Vec::as_slice)),
                &mut Vec::from_iter(outputs.iter_mut().map(Vec::as_mut_slice)),
            );
            for (weights, output) in weights.iter().zip(outputs) {
                let byte = |at: usize| {
                    weights
                        .iter()
                        .zip(&inputs)
                        .fold(0, |sum, (&by, input)| sum ^ galois_8::mul(by, input[at]))
                };
                assert_eq!(output, Vec::from_iter((0..len).map(byte)), "{k}+{m}");
            }
        }
    }
}
