// A 16-float vector over any register width: one AVX-512 register, two AVX2, four NEON, or 16 scalars. All kernels are
// written once on top of it.
//
// Registers use the compiler's vector extensions, with intrinsics only where those have no equivalent. The build
// disables floating-point contraction and every reduction uses the same tree, so results are bitwise identical for all
// register widths and compilers.
//
// PACELINE_DOTS selects the AVX512-BF16 instructions. Their dot products round differently and their conversions flush
// denormals to zero, so this variant has its own numerics class.
#pragma once

#include <cmath>
#include <cstdint>
#include <cstring>

#ifndef PACELINE_LANES
#if defined(__AVX512F__)
#define PACELINE_LANES 16
#elif defined(__AVX2__)
#define PACELINE_LANES 8
#elif defined(__ARM_NEON)
#define PACELINE_LANES 4
#else
#define PACELINE_LANES 1
#endif
#endif

#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

#if defined(__AVX512BF16__) && defined(__AVX512VBMI__) && PACELINE_LANES == 16
#define PACELINE_DOTS 1
#endif

#define INLINE static inline __attribute__((always_inline))

using bf16 = uint16_t;
constexpr int LANES = 16;                    // per vector
constexpr int REGISTER = PACELINE_LANES;     // lanes per register
constexpr int REGISTERS = LANES / REGISTER;  // per vector

// A register of floats, and integer registers with the same number of lanes.
typedef float Reg __attribute__((vector_size(4 * REGISTER)));
typedef int32_t Ints __attribute__((vector_size(4 * REGISTER)));
typedef uint32_t Words __attribute__((vector_size(4 * REGISTER)));
typedef uint16_t Halves __attribute__((vector_size(2 * REGISTER)));

INLINE Reg broadcast(float x) { return x - Reg{}; }  // subtracting 0 preserves the sign of a zero; adding would not

// a · b + c, rounded once.
INLINE Reg fma(Reg a, Reg b, Reg c) {
#if PACELINE_LANES == 16
    return _mm512_fmadd_ps(a, b, c);
#elif PACELINE_LANES == 8
    return _mm256_fmadd_ps(a, b, c);
#elif PACELINE_LANES == 4
    return vfmaq_f32(c, a, b);
#else
    return Reg{__builtin_fmaf(a[0], b[0], c[0])};
#endif
}

template <class R, class E> INLINE R read(const E* at) {
    R out;
    static_assert(sizeof out == REGISTER * sizeof(E));
    std::memcpy(&out, at, sizeof out);
    return out;
}

INLINE Reg widen(Halves halves) {
#if PACELINE_LANES == 16  // GCC would convert two halves and join them
    return (Reg)((Words)_mm512_cvtepu16_epi32((__m256i)halves) << 16);
#elif PACELINE_LANES == 8
    return (Reg)((Words)_mm256_cvtepu16_epi32((__m128i)halves) << 16);
#else
    return (Reg)(__builtin_convertvector(halves, Words) << 16);
#endif
}

// Returns bfloat16 in the low half of each lane, rounded to nearest even. NaN gets torch's bit pattern.
INLINE Words bfloat16_bits(Reg x) {
    const Words bits = (Words)x;
    return x == x ? (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16 : Words{} + 0x7FC0;
}

INLINE Halves narrow(Reg x) {
#ifdef PACELINE_DOTS
    return (Halves)_mm512_cvtneps_pbh(x);
#elif PACELINE_LANES == 8
    const __m256i bits = (__m256i)bfloat16_bits(x);
    return (Halves)_mm_packus_epi32(_mm256_castsi256_si128(bits), _mm256_extracti128_si256(bits, 1));
#else
    return __builtin_convertvector(bfloat16_bits(x), Halves);
#endif
}

INLINE Reg round_to_bfloat16(Reg x) {
#ifdef PACELINE_DOTS
    return widen(narrow(x));
#else
    return (Reg)(bfloat16_bits(x) << 16);
#endif
}

// x · 2^n for n in [-152, 254], rounded once.
INLINE Reg scale_by_pow2(Reg x, Reg n) {
#if PACELINE_LANES == 16
    return _mm512_scalef_ps(x, n);
#else
    const Ints exponent = __builtin_convertvector(n, Ints), half = exponent >> 1;
    return x * (Reg)((half + 127) << 23) * (Reg)((exponent - half + 127) << 23);  // the first multiplication is exact
#endif
}

// e^x = 2^n · e^r, to about 1 ulp, where x = n ln 2 + r and |r| <= ln 2 / 2.
constexpr float ROUND_BIAS = 0x1.8p23f;  // adding this rounds to an integer and leaves it in the low mantissa bits
INLINE Reg biased_exponent(Reg x) { return x * 1.44269504f + ROUND_BIAS; }  // n + ROUND_BIAS

// e^r by its Taylor polynomial.
INLINE Reg exp_remainder(Reg x, Reg n) {
    Reg r = fma(n, broadcast(-0.693145752f), x);
    r = fma(n, broadcast(-1.42860677e-6f), r);
    Reg p = broadcast(1.0f / 5040);
    p = fma(p, r, broadcast(1.0f / 720));
    p = fma(p, r, broadcast(1.0f / 120));
    p = fma(p, r, broadcast(1.0f / 24));
    p = fma(p, r, broadcast(1.0f / 6));
    p = fma(p, r, broadcast(0.5f));
    p = fma(p, r, broadcast(1.0f));
    return fma(p, r, broadcast(1.0f));
}

// e^x. Below -104 the result is the smallest denormal or 0. NaN propagates.
INLINE Reg exp(Reg x) {
    x = x < -104.0f ? broadcast(-104.0f) : x;
    x = x > 89.0f ? broadcast(89.0f) : x;
    const Reg n = biased_exponent(x) - ROUND_BIAS;
    return scale_by_pow2(exp_remainder(x, n), n);
}

// e^x for x <= 0, flushed to 0 below -87 and otherwise bitwise equal to exp. It is faster because no result is
// denormal, so n can be added to the exponent field. A NaN produced by arithmetic propagates, as its low bits are 0.
INLINE Reg exp_or_zero(Reg x) {
    const Reg n = biased_exponent(x);
    const Words power = (Words)exp_remainder(x, n - ROUND_BIAS) + ((Words)n << 23);
    return (Reg)(power & ~(Words)(x < -87.0f));
}

struct Vector {
    Reg part[REGISTERS];
};

#define FOR_EACH_REGISTER _Pragma("GCC unroll 16") for (int i = 0; i < REGISTERS; i++)

INLINE Vector vector(float x) {
    Vector out;
    FOR_EACH_REGISTER out.part[i] = broadcast(x);
    return out;
}

INLINE Vector operator+(Vector a, Vector b) { FOR_EACH_REGISTER a.part[i] += b.part[i]; return a; }
INLINE Vector operator-(Vector a, Vector b) { FOR_EACH_REGISTER a.part[i] -= b.part[i]; return a; }
INLINE Vector operator*(Vector a, Vector b) { FOR_EACH_REGISTER a.part[i] *= b.part[i]; return a; }
INLINE Vector operator/(Vector a, Vector b) { FOR_EACH_REGISTER a.part[i] /= b.part[i]; return a; }
INLINE Vector fma(Vector a, Vector b, Vector c) {
    FOR_EACH_REGISTER c.part[i] = fma(a.part[i], b.part[i], c.part[i]);
    return c;
}
INLINE Vector exp(Vector x) { FOR_EACH_REGISTER x.part[i] = exp(x.part[i]); return x; }
INLINE Vector exp_or_zero(Vector x) { FOR_EACH_REGISTER x.part[i] = exp_or_zero(x.part[i]); return x; }

// Lane-wise maximum. Where b is NaN, returns a.
INLINE Vector max_lanes(Vector a, Vector b) {
    FOR_EACH_REGISTER a.part[i] = b.part[i] > a.part[i] ? b.part[i] : a.part[i];
    return a;
}

// Keeps lanes [begin, end) of x and fills the rest with `other`.
INLINE Vector mask_lanes(long begin, long end, Vector x, float other) {
    if (__builtin_expect(begin <= 0 && end >= LANES, 1)) return x;
    float lanes[LANES];
    std::memcpy(lanes, &x, sizeof lanes);
    for (long lane = 0; lane < LANES; lane++) lanes[lane] = lane >= begin && lane < end ? lanes[lane] : other;
    std::memcpy(&x, lanes, sizeof lanes);
    return x;
}

// The fixed reduction tree: lane i with i + 8, then i + 4, i + 2 and i + 1.
template <class Join> INLINE float reduce_lanes(Vector x, Join join) {
    float lanes[LANES];
    std::memcpy(lanes, &x, sizeof lanes);
    for (int step = LANES / 2; step > 0; step /= 2)
        for (int lane = 0; lane < step; lane++) lanes[lane] = join(lanes[lane], lanes[lane + step]);
    return lanes[0];
}

INLINE float sum(Vector x) {
#if PACELINE_LANES >= 8
#if PACELINE_LANES == 16
    const __m256 eight = _mm512_castps512_ps256(x.part[0]) + _mm512_extractf32x8_ps(x.part[0], 1);
#else
    const __m256 eight = x.part[0] + x.part[1];
#endif
    const __m128 four = _mm256_castps256_ps128(eight) + _mm256_extractf128_ps(eight, 1);
    const __m128 two = four + _mm_movehl_ps(four, four);
    return two[0] + two[1];
#else
    return reduce_lanes(x, [](float a, float b) { return a + b; });
#endif
}

// A maximum does not depend on the order, so each variant may use its own tree.
INLINE float reduce_max(Vector x) {
#if PACELINE_LANES == 16
    return _mm512_reduce_max_ps(x.part[0]);
#elif PACELINE_LANES == 8
    const __m256 eight = _mm256_max_ps(x.part[0], x.part[1]);
    const __m128 four = _mm_max_ps(_mm256_castps256_ps128(eight), _mm256_extractf128_ps(eight, 1));
    const __m128 two = _mm_max_ps(four, _mm_movehl_ps(four, four));
    return two[1] > two[0] ? two[1] : two[0];
#else
    return reduce_lanes(x, [](float a, float b) { return b > a ? b : a; });
#endif
}

// Loads as float. With `count`, the lanes after the first `count` are zero.
INLINE Reg load_reg(const float* at) { return read<Reg>(at); }
INLINE Reg load_reg(const bf16* at) { return widen(read<Halves>(at)); }
template <class T> INLINE Vector load(const T* at) {
    Vector out;
    FOR_EACH_REGISTER out.part[i] = load_reg(at + i * REGISTER);
    return out;
}
template <class T> INLINE Vector load(const T* at, long count) {
    if (count >= LANES) return load(at);
    T scratch[LANES] = {};
    std::memcpy(scratch, at, count * sizeof(T));
    return load(scratch);
}

// Takes x by value: copying an accumulator in place would keep it in memory, with a store after every addition.
INLINE void store_reg(float* at, Reg x) { std::memcpy(at, &x, sizeof x); }
INLINE void store(float* at, Vector x) { std::memcpy(at, &x, sizeof x); }
INLINE void store(bf16* at, Vector x) {
    FOR_EACH_REGISTER {
        const Halves halves = narrow(x.part[i]);
        std::memcpy(at + i * REGISTER, &halves, sizeof halves);
    }
}
template <class T> INLINE void store(T* at, long count, Vector x) {
    if (count >= LANES) return store(at, x);
    T scratch[LANES];
    store(scratch, x);
    std::memcpy(at, scratch, count * sizeof(T));
}

// Rounds to T, as torch does after every operation on such tensors.
template <class T> INLINE Vector rounded(Vector x) {
    if constexpr (sizeof(T) == sizeof(bf16)) FOR_EACH_REGISTER x.part[i] = round_to_bfloat16(x.part[i]);
    return x;
}

INLINE float to_float(float x) { return x; }
INLINE float to_float(bf16 x) {
    const uint32_t bits = uint32_t(x) << 16;
    float out;
    std::memcpy(&out, &bits, sizeof out);
    return out;
}

// Disables flush-to-zero on this thread for the object's lifetime.
class EnableDenormals {
  public:
#if defined(__x86_64__)
    EnableDenormals() : before_(_mm_getcsr()) { _mm_setcsr(before_ & ~0x8040u); }
    ~EnableDenormals() { _mm_setcsr(before_); }

  private:
    unsigned before_;
#else
    EnableDenormals() {
        asm volatile("mrs %0, fpcr" : "=r"(before_));
        asm volatile("msr fpcr, %0" : : "r"(before_ & ~uint64_t(1 << 24)));
    }
    ~EnableDenormals() { asm volatile("msr fpcr, %0" : : "r"(before_)); }

  private:
    uint64_t before_;
#endif
};
