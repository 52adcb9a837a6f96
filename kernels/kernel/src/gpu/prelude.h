// CUDA's own headers define some of the macros below again, with the same values.
#pragma nv_diag_suppress 47
// The driver's compiler has no headers: these are the words of them that kernels use on processors, too.
typedef signed char int8_t;
typedef unsigned char uint8_t;
typedef short int16_t;
typedef unsigned short uint16_t;
typedef int int32_t;
typedef unsigned uint32_t;
typedef long long int64_t;
typedef unsigned long long uint64_t;
typedef long long intptr_t;
typedef unsigned long long uintptr_t;
#define offsetof(type, member) __builtin_offsetof(type, member)
#define CHAR_BIT 8
#define SHRT_MAX 32767
#define SHRT_MIN (-SHRT_MAX - 1)
#define USHRT_MAX 65535
#define INT_MAX 2147483647
#define INT_MIN (-INT_MAX - 1)
#define UINT_MAX 4294967295u
#define LONG_MAX 9223372036854775807l
#define LONG_MIN (-LONG_MAX - 1)
#define ULONG_MAX 18446744073709551615ul
#define LLONG_MAX 9223372036854775807ll
#define LLONG_MIN (-LLONG_MAX - 1)
#define ULLONG_MAX 18446744073709551615ull
#define INT8_MAX 127
#define INT8_MIN (-INT8_MAX - 1)
#define UINT8_MAX 255
#define INT16_MAX SHRT_MAX
#define INT16_MIN SHRT_MIN
#define UINT16_MAX USHRT_MAX
#define INT32_MAX INT_MAX
#define INT32_MIN INT_MIN
#define UINT32_MAX UINT_MAX
#define INT64_MAX LLONG_MAX
#define INT64_MIN LLONG_MIN
#define UINT64_MAX ULLONG_MAX
#define SIZE_MAX ULONG_MAX
#define FLT_MAX 3.402823466e+38f
#define FLT_MIN 1.175494351e-38f
#define FLT_EPSILON 1.192092896e-07f
#define DBL_MAX 1.7976931348623157e+308
#define DBL_MIN 2.2250738585072014e-308
#define DBL_EPSILON 2.2204460492503131e-16
#define INFINITY __int_as_float(0x7f800000)
#define NAN __int_as_float(0x7fffffff)
#define HUGE_VALF INFINITY
#define HUGE_VAL ((double)INFINITY)
#define M_E 2.7182818284590452354
#define M_LN2 0.69314718055994530942
#define M_LN10 2.30258509299404568402
#define M_PI 3.14159265358979323846
#define M_PI_2 1.57079632679489661923
#define M_PI_4 0.78539816339744830962
#define M_1_PI 0.31830988618379067154
#define M_2_PI 0.63661977236758134308
#define M_SQRT2 1.41421356237309504880
#define M_SQRT1_2 0.70710678118654752440

// Arguments are copied as they are: each must have the kernel's type, but for signs and const.
template <class T, class U> struct kos_alike {
    static constexpr bool value = sizeof(T) == sizeof(U) && (T(0.5) != 0) == (U(0.5) != 0);
};
template <class T, class U> struct kos_alike<T *, U> { static constexpr bool value = false; };
template <class T, class U> struct kos_alike<T, U *> { static constexpr bool value = false; };
// kernel.toml has no names for structures such as float4 and __half, so any file can be passed as an array of them.
template <class T, class U, bool is_structure = __is_class(T)> struct kos_element : kos_alike<T, U> {};
template <class T, class U> struct kos_element<T, U, true> { static constexpr bool value = true; };
template <class T, class U> struct kos_alike<T *, U *> : kos_element<T, U> {};
template <class...> struct kos_list {};
template <class T, class U> struct kos_each { static constexpr bool value = false; };
template <> struct kos_each<kos_list<>, kos_list<>> { static constexpr bool value = true; };
template <class T, class... Ts, class U, class... Us> struct kos_each<kos_list<T, Ts...>, kos_list<U, Us...>> {
    static constexpr bool value = kos_alike<T, U>::value && kos_each<kos_list<Ts...>, kos_list<Us...>>::value;
};
template <class F, class L> struct kos_takes { static constexpr bool value = false; };
template <class... Ts, class L> struct kos_takes<void (*)(Ts...), L> : kos_each<kos_list<Ts...>, L> {};
