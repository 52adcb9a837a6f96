// What the words of CUDA mean on processors, as far as tests use them. A kernel runs for one thread at a time, or for all
// threads of a block beside each other when it has barriers.
typedef unsigned long size_t;
struct uint3 { unsigned x, y, z; };
struct dim3 {
    unsigned x, y, z;
    constexpr dim3(unsigned x = 1, unsigned y = 1, unsigned z = 1) : x(x), y(y), z(z) {}
};
struct alignas(16) float4 { float x, y, z, w; };
#define __global__
#define __device__
#define __constant__
#define __shared__ static
#define __forceinline__ inline
static thread_local uint3 threadIdx, blockIdx;
static thread_local dim3 blockDim, gridDim;

extern "C" {
int printf(const char *, ...);
float expf(float), fabsf(float), logf(float), sinf(float), sqrtf(float);
void (*kos_barrier)();
alignas(16) char kos_dynamic[227 << 10];
}
#define __syncthreads() kos_barrier()
#define __int_as_float(bits) __builtin_bit_cast(float, bits)

template <class T> T atomicAdd(T *at, T with) {
    T old = *at, then;
    do then = old + with;
    while (!__atomic_compare_exchange(at, &old, &then, false, __ATOMIC_RELAXED, __ATOMIC_RELAXED));
    return old;
}

// A kernel, as the driver finds it: what runs one thread of it, how many arguments it has, whether it has barriers.
extern "C" struct kos_kernel {
    void (*thread)(const uint3 *place, void **arguments);
    size_t count;
    bool meets;
};
template <class... Ts> constexpr size_t kos_count(void (*)(Ts...)) { return sizeof...(Ts); }
template <class T, T...> struct kos_numbers {};
template <class... Ts, size_t... at>
void kos_call(void (*kernel)(Ts...), void **arguments, kos_numbers<size_t, at...>) {
    kernel(*(Ts *)arguments[at]...);
}
template <auto kernel> void kos_thread(const uint3 *place, void **arguments) {
    threadIdx = place[0], blockIdx = place[1];
    blockDim = dim3(place[2].x, place[2].y, place[2].z), gridDim = dim3(place[3].x, place[3].y, place[3].z);
    kos_call(kernel, arguments, __make_integer_seq<kos_numbers, size_t, kos_count(kernel)>());
}
