// Both kernels have the same parameters, so that one host program can run either.
#define TILE 16

kernel void saxpy(global const float *x, global float *y, int n) {
    const int i = get_global_id(0);
    if (i < n) y[i] += 2.0f * x[i];
}

// Multiplies the n by n matrix x with itself. n must be a multiple of TILE.
kernel void matrix_product(global const float *x, global float *y, int n) {
    local float left[TILE][TILE], right[TILE][TILE];
    const int i = get_local_id(1), j = get_local_id(0), row = get_global_id(1), column = get_global_id(0);
    float sum = 0;
    for (int at = 0; at < n; at += TILE) {
        left[i][j] = x[row * n + at + j];
        right[i][j] = x[(at + i) * n + column];
        barrier(CLK_LOCAL_MEM_FENCE);
        for (int k = 0; k < TILE; ++k) sum += left[i][k] * right[k][j];
        barrier(CLK_LOCAL_MEM_FENCE);
    }
    y[row * n + column] = sum;
}
