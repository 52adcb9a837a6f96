// Stores in c the product of a (m x k) and b (k x n). The program defines the element type T before this text.
// A block of SIDE x SIDE threads computes one TILE x TILE part of c, from slices of a and b in shared memory.
#define SIDE 16
#define CELLS (TILE / SIDE)

extern "C" __global__ void matmul(
    const T *a, const T *b, T *c, unsigned long long m, unsigned long long k, unsigned long long n) {
    __shared__ T left[TILE][SIDE + 1];
    __shared__ T right[SIDE][TILE];
    int x = threadIdx.x;
    int y = threadIdx.y;
    size_t tiles_per_row = (n + TILE - 1) / TILE;
    size_t row = blockIdx.x / tiles_per_row * TILE + y;
    size_t column = blockIdx.x % tiles_per_row * TILE + x;
    T sums[CELLS][CELLS] = {{0}};
    for (size_t start = 0; start < k; start += SIDE) {
        for (int i = 0; i < TILE; i += SIDE) {
            left[y + i][x] = row + i < m && start + x < k ? a[(row + i) * k + start + x] : 0;
            right[y][x + i] = start + y < k && column + i < n ? b[(start + y) * n + column + i] : 0;
        }
        __syncthreads();
        for (int step = 0; step < SIDE; step++)
            for (int i = 0; i < CELLS; i++)
                for (int j = 0; j < CELLS; j++) sums[i][j] += left[y + i * SIDE][step] * right[step][x + j * SIDE];
        __syncthreads();
    }
    for (int i = 0; i < CELLS; i++)
        for (int j = 0; j < CELLS; j++)
            if (row + i * SIDE < m && column + j * SIDE < n) c[(row + i * SIDE) * n + column + j * SIDE] = sums[i][j];
}
