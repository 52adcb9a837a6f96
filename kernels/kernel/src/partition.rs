//! Computes which blocks of a grid this process runs when a kernel is split among several tasks. This module
//! performs no I/O.

use std::ops::Range;

use serde::Deserialize;

/// One dimension of the grid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Axis {
    X,
    Y,
    Z,
}

/// Identifies one of the tasks that run a grid together, by its zero-based index and the total number of
/// tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GridPart {
    pub(crate) index: u32,
    pub(crate) count: u32,
}

impl GridPart {
    /// Returns this task's share of the block indices `0..count`. `count` is the size of the grid along the
    /// axis on which it is split. The share can be empty if there are more tasks than indices.
    fn index_range(self, count: u64) -> Range<u64> {
        let begin = |index: u32| count * u64::from(index) / u64::from(self.count);
        begin(self.index)..begin(self.index + 1)
    }

    /// Returns this part's blocks as a sub-grid: the index of its first block, and its dimensions.
    pub(crate) fn grid(self, mut grid: [u32; 3], axis: Axis) -> ([u32; 3], [u32; 3]) {
        let (axis, mut first) = (axis as usize, [0; 3]);
        let indices = self.index_range(grid[axis].into());
        // The casts are lossless, because neither value exceeds the grid's dimension.
        (first[axis], grid[axis]) = (indices.start as u32, (indices.end - indices.start) as u32);
        (first, grid)
    }
}

/// A set of `count` blocks, given by their linear indices in the grid. The blocks form evenly spaced runs of
/// equal length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockSet {
    first: u64,
    length: u64,
    stride: u64,
    pub(crate) count: u64,
}

impl BlockSet {
    pub(crate) fn whole(grid: [u32; 3]) -> Self {
        Self::of(grid, Axis::Z, GridPart { index: 0, count: 1 })
    }

    /// Returns the blocks that belong to `part` when the grid is split along `axis`.
    pub(crate) fn of(grid: [u32; 3], axis: Axis, part: GridPart) -> Self {
        let (axis, grid) = (axis as usize, grid.map(u64::from));
        let indices = part.index_range(grid[axis]);
        let below: u64 = grid[..axis].iter().product();
        let above: u64 = grid[axis + 1..].iter().product();
        let length = below * (indices.end - indices.start);
        Self { first: below * indices.start, length, stride: below * grid[axis], count: length * above }
    }

    /// Converts positions within this set to linear block indices in the grid. Position 0 is the set's first
    /// block. The set has gaps, so one range of positions can yield several ranges of indices.
    pub(crate) fn block_indices(self, blocks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let mut at = blocks.start;
        std::iter::from_fn(move || {
            if at >= blocks.end {
                return None;
            }
            let (row, position) = (at / self.length, at % self.length);
            let count = (self.length - position).min(blocks.end - at);
            at += count;
            let first = self.first + row * self.stride + position;
            Some(first..first + count)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_each_block_once_along_split_axis() {
        for grid in [[1, 1, 1], [7, 1, 1], [5, 4, 3], [1, 9, 2]] {
            let count: u32 = grid.iter().product();
            for (axis, of) in
                [Axis::X, Axis::Y, Axis::Z].into_iter().flat_map(|axis| [(axis, 1), (axis, 3), (axis, 8)])
            {
                let position =
                    |block: u32| [block % grid[0], block / grid[0] % grid[1], block / grid[0] / grid[1]];
                let mut owners = vec![None; count as usize];
                for index in 0..of {
                    let part = GridPart { index, count: of };
                    let share = BlockSet::of(grid, axis, part);
                    let (first, own) = part.grid(grid, axis);
                    assert_eq!(own.iter().map(|&extent| u64::from(extent)).product::<u64>(), share.count);
                    // Iterate in chunks, as the worker threads do.
                    let portions = (0..share.count).step_by(4).map(|at| at..share.count.min(at + 4));
                    for block in portions.flat_map(|portion| share.block_indices(portion)).flatten() {
                        assert_eq!(owners[block as usize].replace(index), None, "{grid:?} {axis:?} {of}");
                        let position = position(block as u32);
                        assert!((0..3).all(|at| (first[at]..first[at] + own[at]).contains(&position[at])));
                    }
                }
                for (one, other) in (0..count).flat_map(|one| (0..count).map(move |other| (one, other))) {
                    let together =
                        owners[one as usize].is_some() && owners[one as usize] == owners[other as usize];
                    let along = |block: u32| position(block)[axis as usize];
                    assert!(together || along(one) != along(other), "{grid:?} {axis:?} {of}");
                }
            }
        }
        let whole = BlockSet::whole([5, 4, 3]);
        assert_eq!(whole.block_indices(0..whole.count).next(), Some(0..60), "one contiguous range");
    }
}
