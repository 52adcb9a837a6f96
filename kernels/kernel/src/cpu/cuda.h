// What the words of CUDA mean on processors. The kernel's text becomes the inside of `struct kos_block`, so that its
// functions see threadIdx and the like as members, which the compiler keeps in registers.
struct kos_place { unsigned x, y, z; };
struct dim3 {
    unsigned x, y, z;
    constexpr dim3(unsigned x = 1, unsigned y = 1, unsigned z = 1) : x(x), y(y), z(z) {}
};

#define __global__ inline __attribute__((always_inline))
#define __device__
#define __host__
#define __constant__ static constexpr
#define __shared__ static thread_local
#define __forceinline__ inline __attribute__((always_inline))
#define __noinline__ __attribute__((noinline))
#define __restrict__ __restrict
#define __launch_bounds__(...)

#define KOS_THREADS (KOS_X * KOS_Y * KOS_Z)
#define KOS_THREAD ((threadIdx.z * KOS_Y + threadIdx.y) * KOS_X + threadIdx.x)
#define KOS_EACH_ROW                                            \
    for (threadIdx.z = 0; threadIdx.z < KOS_Z; ++threadIdx.z)   \
        for (threadIdx.y = 0; threadIdx.y < KOS_Y; ++threadIdx.y)
#define KOS_EACH_IN_ROW for (threadIdx.x = 0; threadIdx.x < KOS_X; ++threadIdx.x)
#define KOS_EACH_THREAD KOS_EACH_ROW KOS_EACH_IN_ROW

// A region as an argument: it becomes a pointer of the type that kernel.toml names, and of no other.
template <class T> struct kos_region {
    void *at;
    template <class U> constexpr operator U *() const {
        static_assert(sizeof(U) == sizeof(T) && (U(0.5) != 0) == (T(0.5) != 0),
                      "the type of this argument in kernel.toml does not match the kernel");
        return static_cast<U *>(at);
    }
};

// C has these for double alone.
#define KOS_FLOAT(name) static inline float name(float x) { return __builtin_##name##f(x); }
KOS_FLOAT(sqrt) KOS_FLOAT(cbrt) KOS_FLOAT(exp) KOS_FLOAT(exp2) KOS_FLOAT(expm1) KOS_FLOAT(log) KOS_FLOAT(log2)
KOS_FLOAT(log10) KOS_FLOAT(log1p) KOS_FLOAT(sin) KOS_FLOAT(cos) KOS_FLOAT(tan) KOS_FLOAT(asin) KOS_FLOAT(acos)
KOS_FLOAT(atan) KOS_FLOAT(sinh) KOS_FLOAT(cosh) KOS_FLOAT(tanh) KOS_FLOAT(erf) KOS_FLOAT(floor) KOS_FLOAT(ceil)
KOS_FLOAT(round) KOS_FLOAT(trunc) KOS_FLOAT(fabs)
static inline float pow(float x, float y) { return __builtin_powf(x, y); }
static inline float fmod(float x, float y) { return __builtin_fmodf(x, y); }
static inline float fma(float x, float y, float z) { return __builtin_fmaf(x, y, z); }
static inline float abs(float x) { return __builtin_fabsf(x); }
static inline double abs(double x) { return __builtin_fabs(x); }
static inline float rsqrtf(float x) { return 1 / __builtin_sqrtf(x); }
static inline double rsqrt(double x) { return 1 / __builtin_sqrt(x); }
#define __expf expf
#define __logf logf
#define __sinf sinf
#define __cosf cosf
#define __powf powf
#define __fdividef(x, y) ((x) / (y))
// Of a number and NaN the number.
template <class T, class U> constexpr auto min(T a, U b) -> decltype(a + b) { return b != b || a < b ? a : b; }
template <class T, class U> constexpr auto max(T a, U b) -> decltype(a + b) { return b != b || a > b ? a : b; }

// The value before, as in CUDA. A store of the same bits by nobody else is what compare-and-swap waits for.
template <class T, class F> static inline T kos_atomic(T *at, F next) {
    T old, then;
    __atomic_load(at, &old, __ATOMIC_RELAXED);
    do
        then = next(old);
    while (!__atomic_compare_exchange(at, &old, &then, true, __ATOMIC_RELAXED, __ATOMIC_RELAXED));
    return old;
}
template <class T> struct kos_same { typedef T type; };
#define KOS_ATOMIC(name, value)                                              \
    template <class T> static inline T name(T *at, typename kos_same<T>::type with) { \
        return kos_atomic(at, [=](T old) -> T { return value; });            \
    }
KOS_ATOMIC(atomicAdd, old + with)
KOS_ATOMIC(atomicSub, old - with)
KOS_ATOMIC(atomicMin, with < old ? with : old)
KOS_ATOMIC(atomicMax, with > old ? with : old)
KOS_ATOMIC(atomicAnd, old & with)
KOS_ATOMIC(atomicOr, old | with)
KOS_ATOMIC(atomicXor, old ^ with)
KOS_ATOMIC(atomicExch, with)
static inline unsigned atomicInc(unsigned *at, unsigned most) {
    return kos_atomic(at, [=](unsigned old) { return old >= most ? 0 : old + 1; });
}
static inline unsigned atomicDec(unsigned *at, unsigned most) {
    return kos_atomic(at, [=](unsigned old) { return old == 0 || old > most ? most : old - 1; });
}
template <class T>
static inline T atomicCAS(T *at, typename kos_same<T>::type old, typename kos_same<T>::type with) {
    __atomic_compare_exchange(at, &old, &with, false, __ATOMIC_RELAXED, __ATOMIC_RELAXED);
    return old;
}
static inline void __threadfence() { __atomic_thread_fence(__ATOMIC_SEQ_CST); }
