// Dot products of quantised weights with int8 activations, on each instruction set.
//
// A lane holds one output, and a quad is four consecutive inputs. Integer sums are exact, so every implementation gives
// the same result. Weights are stored unsigned, with a zero point.
#pragma once

#include <algorithm>

#include "vectors.h"

// Every implementation has these members:
//   SUBTRACTS_ZERO_POINT    whether Weights centres the values
//   Weights::set(quad)      one quad of weights per lane, prepared once for all rows
//   Inputs(quad)            one row's quad in every lane
//   add(quad, w, x)         accumulates the quads of a group, in ascending order
// Those that do not centre the weights also have:
//   correction(quads, sum)  what cancels the zero point, for a group of one row's activations and their sum
//   start(correction)       begins a group with it
template <int BITS, int ZERO_POINT> struct IntegerDot;

#if PACELINE_LANES == 16
using Packed = __m512i;
#define SIMD(name) _mm512_##name
#ifdef __AVX512VNNI__
#define VNNI_DOT _mm512_dpbusd_epi32
#endif
#elif PACELINE_LANES == 8
using Packed = __m256i;
#define SIMD(name) _mm256_##name
#ifdef __AVXVNNI__
#define VNNI_DOT _mm256_dpbusd_avx_epi32
#endif
#endif

#ifdef VNNI_DOT

template <int BITS, int ZERO_POINT> struct IntegerDot {
    static constexpr bool SUBTRACTS_ZERO_POINT = false;
    struct Weights {
        Packed values;
        void set(Words quad) { values = (Packed)quad; }
    };
    struct Inputs {
        Packed values;
        explicit Inputs(int32_t quad) : values(SIMD(set1_epi32)(quad)) {}
    };
    Ints sum;

    static int32_t correction(const int32_t*, int32_t total) { return -ZERO_POINT * total; }
    void start(int32_t correction) { sum = Ints{} + correction; }

    void add(int, const Weights& w, const Inputs& x) {
        sum = (Ints)VNNI_DOT((Packed)sum, w.values, x.values);
        asm volatile("" : "+v"(sum));  // keeps the sums of a tile interleaved
    }
};

#elif PACELINE_LANES >= 8

INLINE Packed copy_sign(Packed x, Packed signs) {
#if PACELINE_LANES == 16
    return _mm512_mask_sub_epi8(x, _mm512_movepi8_mask(signs), _mm512_setzero_si512(), x);
#else
    return _mm256_sign_epi8(x, signs);
#endif
}

// maddubs adds two products in 16 bits. With narrow weights, several of its results can be added before they overflow.
// A zero point doubles their number to a whole group: the 16-bit sums may wrap around, as the corrected total fits.
// Unsigned 8-bit weights would overflow at once, so their signs move to the activations.
template <int BITS, int ZERO_POINT> struct IntegerDot {
    static constexpr bool SUBTRACTS_ZERO_POINT = BITS == 8;
    static constexpr int MAX_QUADS = 8;  // of a group
    static constexpr int QUADS_PER_WIDENING = BITS == 8 ? 1 : std::min(MAX_QUADS, (ZERO_POINT ? 256 : 128) >> BITS);
    struct Weights {
        Packed parts[BITS == 8 ? 2 : 1];  // the magnitudes, and the signs of 8-bit weights
        void set(Words quad) {
            if constexpr (BITS == 8) {
                parts[1] = (Packed)(quad ^ 0x80808080u);
                parts[0] = SIMD(abs_epi8)(parts[1]);
            } else {
                parts[0] = (Packed)quad;
            }
        }
    };
    struct Inputs {
        Packed values;
        explicit Inputs(int32_t quad) : values(SIMD(set1_epi32)(quad)) {}
    };
    Ints sum;
    Packed partial;

    // Returns two 16-bit corrections, for the first and the second pair of each quad.
    template <int QUADS> static int32_t correction(const int32_t (&quads)[QUADS], int32_t) {
        static_assert(QUADS == QUADS_PER_WIDENING);
        __m128i pairs = _mm_setzero_si128();
        for (int q = 0; q < QUADS; q += 4) {
            const __m128i inputs = _mm_loadu_si128((const __m128i*)(quads + q));
            pairs = _mm_sub_epi16(pairs, _mm_maddubs_epi16(_mm_set1_epi8(ZERO_POINT), inputs));
        }
        pairs = _mm_add_epi16(pairs, _mm_srli_si128(pairs, 8));
        return _mm_cvtsi128_si32(_mm_add_epi16(pairs, _mm_srli_si128(pairs, 4)));
    }
    void start(int32_t correction) { partial = SIMD(set1_epi32)(correction); }

    void add(int quad, const Weights& w, const Inputs& x) {
        Packed inputs = x.values;
        if constexpr (BITS == 8) inputs = copy_sign(inputs, w.parts[1]);
        const Packed pairs = SIMD(maddubs_epi16)(w.parts[0], inputs);
        const bool is_started = quad % QUADS_PER_WIDENING || (ZERO_POINT && !SUBTRACTS_ZERO_POINT);
        partial = is_started ? SIMD(add_epi16)(partial, pairs) : pairs;
        // Without the empty statements GCC computes all products first, and spills them.
        if ((quad + 1) % QUADS_PER_WIDENING == 0) {
            sum += (Ints)SIMD(madd_epi16)(partial, SIMD(set1_epi16)(1));
            asm volatile("" : "+v"(sum));
        } else {
            asm volatile("" : "+v"(partial));
        }
    }
};

#elif PACELINE_LANES == 4

template <int BITS, int ZERO_POINT> struct IntegerDot {
    static constexpr bool SUBTRACTS_ZERO_POINT = true;
    struct Weights {
        int8x16_t values;
        void set(Words quad) { values = (int8x16_t)vsubq_u8((uint8x16_t)quad, vdupq_n_u8(ZERO_POINT)); }
    };
    struct Inputs {
        int8x16_t values;
        explicit Inputs(int32_t quad) : values((int8x16_t)vdupq_n_s32(quad)) {}
    };
    Ints sum;

    void add(int, const Weights& w, const Inputs& x) {
#ifdef __ARM_FEATURE_DOTPROD
        sum = (Ints)vdotq_s32((int32x4_t)sum, w.values, x.values);
#else
        const int16x8_t low = vmull_s8(vget_low_s8(w.values), vget_low_s8(x.values));
        sum = (Ints)vpadalq_s16((int32x4_t)sum, vpaddq_s16(low, vmull_high_s8(w.values, x.values)));
#endif
    }
};

#else

template <int BITS, int ZERO_POINT> struct IntegerDot {
    static constexpr bool SUBTRACTS_ZERO_POINT = false;
    struct Weights {
        uint8_t values[4];
        void set(Words quad) { std::memcpy(values, &quad, sizeof values); }
    };
    struct Inputs {
        int8_t values[4];
        explicit Inputs(int32_t quad) { std::memcpy(values, &quad, sizeof values); }
    };
    Ints sum;

    static int32_t correction(const int32_t*, int32_t total) { return -ZERO_POINT * total; }
    void start(int32_t correction) { sum = Ints{} + correction; }

    void add(int, const Weights& w, const Inputs& x) {
        for (int i = 0; i < 4; i++) sum[0] += w.values[i] * x.values[i];
    }
};

#endif
