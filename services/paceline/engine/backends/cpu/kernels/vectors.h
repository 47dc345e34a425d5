// Vectors of 16 floats on whatever registers there are: one of 16 lanes (AVX-512), two of 8 (AVX2), four of 4 (NEON), or
// 16 plain floats. All else in this folder is written on top of them, once.
//
// The registers are the compiler's vector extensions; an intrinsic stands only where those have no word for it. The
// build forbids contraction, so an operation is rounded where it is written and nowhere else, and sums over lanes are
// one tree: whatever is computed here has the same bits at every width, with every compiler.
//
// PACELINE_DOTS is bfloat16 as the hardware has it (AVX512-BF16): dot products of pairs that round as Intel defined,
// and rounding that takes denormals for zero. It is a numerics class of its own.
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
constexpr int LANES = 16;                    // of a vector
constexpr int REGISTER = PACELINE_LANES;     // lanes of a register
constexpr int REGISTERS = LANES / REGISTER;  // of a vector

// Registers of floats, and of integers for each of their lanes.
typedef float Reg __attribute__((vector_size(4 * REGISTER)));
typedef int32_t Ints __attribute__((vector_size(4 * REGISTER)));
typedef uint32_t Words __attribute__((vector_size(4 * REGISTER)));
typedef uint16_t Halves __attribute__((vector_size(2 * REGISTER)));

INLINE Reg spread(float x) { return x - Reg{}; }  // x - 0 is x, whatever its sign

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

// The nearest bfloat16, the even one of two; of NaN the one that torch makes.
INLINE Halves narrow(Reg x) {
#ifdef PACELINE_DOTS
    return (Halves)_mm512_cvtneps_pbh(x);
#else
    const Words bits = (Words)x, nan = (Words)(x != x);
    const Words nearest = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16;
    return __builtin_convertvector((nearest & ~nan) | (nan & 0x7FC0), Halves);
#endif
}

// x · 2^n for n of -152 to 254, rounded once.
INLINE Reg scaled(Reg x, Reg n) {
#if PACELINE_LANES == 16
    return _mm512_scalef_ps(x, n);
#else
    const Ints whole = __builtin_convertvector(n, Ints), half = whole >> 1;
    return x * (Reg)((half + 127) << 23) * (Reg)((whole - half + 127) << 23);  // the first is exact
#endif
}

// e^x is 2^n · e^r, to about one unit in the last place, for x = n ln 2 + r with |r| <= ln 2 / 2.
constexpr float WHOLE = 0x1.8p23f;  // floats from here on are whole numbers, and their last bits count
INLINE Reg whole(Reg x) { return x * 1.44269504f + WHOLE; }  // n + WHOLE

// e^r by its Taylor polynomial.
INLINE Reg exp_rest(Reg x, Reg n) {
    Reg r = fma(n, spread(-0.693145752f), x);
    r = fma(n, spread(-1.42860677e-6f), r);
    Reg p = spread(1.0f / 5040);
    p = fma(p, r, spread(1.0f / 720));
    p = fma(p, r, spread(1.0f / 120));
    p = fma(p, r, spread(1.0f / 24));
    p = fma(p, r, spread(1.0f / 6));
    p = fma(p, r, spread(0.5f));
    p = fma(p, r, spread(1.0f));
    return fma(p, r, spread(1.0f));
}

// e^x. Below -104 it is the least positive number or 0; NaN comes through.
INLINE Reg exp(Reg x) {
    x = x < -104.0f ? spread(-104.0f) : x;
    x = x > 89.0f ? spread(89.0f) : x;
    const Reg n = whole(x) - WHOLE;
    return scaled(exp_rest(x, n), n);
}

// e^x for x <= 0, but 0 below -87. Otherwise exp's bits in fewer steps: no result is denormal, so n is added to the
// exponent's bits. The NaN that arithmetic makes comes through: its last bits are 0.
INLINE Reg exp_or_zero(Reg x) {
    const Reg n = whole(x);
    const Words power = (Words)exp_rest(x, n - WHOLE) + ((Words)n << 23);
    return (Reg)(power & ~(Words)(x < -87.0f));
}

struct Vector {
    Reg part[REGISTERS];
};

#define EACH _Pragma("GCC unroll 16") for (int i = 0; i < REGISTERS; i++)

INLINE Vector vector(float x) {
    Vector out;
    EACH out.part[i] = spread(x);
    return out;
}

INLINE Vector operator+(Vector a, Vector b) { EACH a.part[i] += b.part[i]; return a; }
INLINE Vector operator-(Vector a, Vector b) { EACH a.part[i] -= b.part[i]; return a; }
INLINE Vector operator*(Vector a, Vector b) { EACH a.part[i] *= b.part[i]; return a; }
INLINE Vector operator/(Vector a, Vector b) { EACH a.part[i] /= b.part[i]; return a; }
INLINE Vector fma(Vector a, Vector b, Vector c) { EACH c.part[i] = fma(a.part[i], b.part[i], c.part[i]); return c; }
INLINE Vector exp(Vector x) { EACH x.part[i] = exp(x.part[i]); return x; }
INLINE Vector exp_or_zero(Vector x) { EACH x.part[i] = exp_or_zero(x.part[i]); return x; }

// The larger of each two; of a NaN in b, a.
INLINE Vector larger(Vector a, Vector b) {
    EACH a.part[i] = b.part[i] > a.part[i] ? b.part[i] : a.part[i];
    return a;
}

// The lanes from begin to end, exclusive, keep x; the others get another number.
INLINE Vector between(long begin, long end, Vector x, float other) {
    if (__builtin_expect(begin <= 0 && end >= LANES, 1)) return x;
    float lanes[LANES];
    std::memcpy(lanes, &x, sizeof lanes);
    for (long lane = 0; lane < LANES; lane++) lanes[lane] = lane >= begin && lane < end ? lanes[lane] : other;
    std::memcpy(&x, lanes, sizeof lanes);
    return x;
}

// Over all lanes: lane i with i + 8, then i + 4, i + 2, i + 1.
template <class Join> INLINE float joined(Vector x, Join join) {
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
    return joined(x, [](float a, float b) { return a + b; });
#endif
}

// Of the same numbers, in whatever order, there is one largest.
INLINE float most(Vector x) {
#if PACELINE_LANES == 16
    return _mm512_reduce_max_ps(x.part[0]);
#elif PACELINE_LANES == 8
    const __m256 eight = _mm256_max_ps(x.part[0], x.part[1]);
    const __m128 four = _mm_max_ps(_mm256_castps256_ps128(eight), _mm256_extractf128_ps(eight, 1));
    const __m128 two = _mm_max_ps(four, _mm_movehl_ps(four, four));
    return two[1] > two[0] ? two[1] : two[0];
#else
    return joined(x, [](float a, float b) { return b > a ? b : a; });
#endif
}

// 16 numbers, or the first `count` and zeros.
INLINE Reg part(const float* at) { return read<Reg>(at); }
INLINE Reg part(const bf16* at) { return widen(read<Halves>(at)); }
template <class T> INLINE Vector load(const T* at) {
    Vector out;
    EACH out.part[i] = part(at + i * REGISTER);
    return out;
}
template <class T> INLINE Vector load(const T* at, long count) {
    if (count >= LANES) return load(at);
    T room[LANES] = {};
    std::memcpy(room, at, count * sizeof(T));
    return load(room);
}

// Takes x by value: sums that are copied from where they stand would be kept there, and written back after every addition.
INLINE void put(float* at, Reg x) { std::memcpy(at, &x, sizeof x); }
INLINE void store(float* at, Vector x) { std::memcpy(at, &x, sizeof x); }
INLINE void store(bf16* at, Vector x) {
    EACH {
        const Halves halves = narrow(x.part[i]);
        std::memcpy(at + i * REGISTER, &halves, sizeof halves);
    }
}
template <class T> INLINE void store(T* at, long count, Vector x) {
    if (count >= LANES) return store(at, x);
    T room[LANES];
    store(room, x);
    std::memcpy(at, room, count * sizeof(T));
}

// Rounds to T, as torch does after every operation on such tensors.
template <class T> INLINE Vector rounded(Vector x) {
    if constexpr (sizeof(T) == sizeof(bf16)) EACH x.part[i] = widen(narrow(x.part[i]));
    return x;
}

INLINE float widened(float x) { return x; }
INLINE float widened(bf16 x) {
    const uint32_t bits = uint32_t(x) << 16;
    float out;
    std::memcpy(&out, &bits, sizeof out);
    return out;
}

// Denormal numbers count while one of these lives, whatever the thread it lives in was set to.
class Denormals {
  public:
#if defined(__x86_64__)
    Denormals() : before_(_mm_getcsr()) { _mm_setcsr(before_ & ~0x8040u); }
    ~Denormals() { _mm_setcsr(before_); }

  private:
    unsigned before_;
#else
    Denormals() {
        asm volatile("mrs %0, fpcr" : "=r"(before_));
        asm volatile("msr fpcr, %0" : : "r"(before_ & ~uint64_t(1 << 24)));
    }
    ~Denormals() { asm volatile("msr fpcr, %0" : : "r"(before_)); }

  private:
    uint64_t before_;
#endif
};
