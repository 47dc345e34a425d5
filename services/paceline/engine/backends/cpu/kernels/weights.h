// The packed formats of floating-point and per-output int8 weights, as written by packing.py.
//
// A panel holds 32 outputs and is read sequentially. Each group of BYTES bytes holds the weights for STEPS input
// elements. An element is one float input, or a pair of bfloat16 inputs for the dot-product instructions. Both types
// represent 8-bit integers exactly, so unpacking never rounds.
#pragma once

#include "vectors.h"

constexpr int PANEL = 32;
constexpr int PREFETCH_DISTANCE = 2048;
constexpr int COLUMNS = PANEL / REGISTER;  // registers per panel

// Two distant panels that are computed together, or one if the numbers are equal.
struct PanelPair {
    long first, second;
};

// Prefetches the next panel. With many rows a panel takes several passes, and only the first reads from memory. Each
// pass therefore fetches a share of the next panel, so that memory traffic overlaps with arithmetic.
struct PanelPrefetcher {
    const uint8_t* at;
    long stride;  // bytes per step

    PanelPrefetcher(const uint8_t* panel, long bytes, long step, long passes)
        : at(passes > 1 ? panel + bytes : panel), stride(passes > 1 ? step / passes : 0) {}

    void fetch() {
        __builtin_prefetch(at, 0, 2);
        at += stride;
    }
};

// Arithmetic with one fused multiply-add per input.
struct FmaArithmetic {
    using Element = float;
    using Weight = Reg;
    static constexpr int INPUTS = 1;

    static Weight broadcast(Element x) { return ::broadcast(x); }
    static Reg add(Reg sum, Weight w, Weight x) { return fma(w, x, sum); }
};

// float: [in][32].
struct FloatWeights : FmaArithmetic {
    static constexpr int STEPS = 1, BYTES = 128, SCALES = 0, COLUMN_BYTES = 4 * REGISTER;

    Weight unpack(const uint8_t* at, int, int column) const { return read<Reg>((const float*)at + column * REGISTER); }
};

// bfloat16: [in / 2][32][2].
struct Bfloat16Weights : FmaArithmetic {
    static constexpr int STEPS = 2, BYTES = 128, SCALES = 0, COLUMN_BYTES = 4 * REGISTER;

    Weight unpack(const uint8_t* at, int step, int column) const {
        const Words pair = read<Words>((const uint32_t*)at + column * REGISTER);
        return (Reg)(step == 0 ? pair << 16 : pair & 0xFFFF0000u);
    }
};

typedef int8_t Bytes __attribute__((vector_size(REGISTER)));

INLINE Ints widen_signed(const uint8_t* at) {
#if PACELINE_LANES == 16
    return (Ints)_mm512_cvtepi8_epi32(_mm_loadu_si128((const __m128i*)at));
#elif PACELINE_LANES == 8
    return (Ints)_mm256_cvtepi8_epi32(_mm_loadl_epi64((const __m128i*)at));
#else
    return __builtin_convertvector(read<Bytes>((const int8_t*)at), Ints);
#endif
}

// int8: [in][32].
struct Int8Weights : FmaArithmetic {
    static constexpr int STEPS = 2, BYTES = 64, SCALES = 1, COLUMN_BYTES = REGISTER;

    Weight unpack(const uint8_t* at, int step, int column) const {
        return __builtin_convertvector(widen_signed(at + step * PANEL + column * REGISTER), Reg);
    }
};

#ifdef PACELINE_DOTS
// Arithmetic with one bfloat16 dot product per pair of inputs.
struct DotArithmetic {
    using Element = int32_t;
    using Weight = __m512bh;
    static constexpr int INPUTS = 2;

    static Weight broadcast(Element x) { return (__m512bh)_mm512_set1_epi32(x); }
    static Reg add(Reg sum, Weight w, Weight x) { return _mm512_dpbf16_ps(sum, w, x); }
};

// bfloat16: as Bfloat16Weights.
struct Bfloat16Dots : DotArithmetic {
    static constexpr int STEPS = 1, BYTES = 128, SCALES = 0;

    Weight unpack(const uint8_t* at, int, int column) const { return (__m512bh)_mm512_loadu_si512(at + column * 64); }
};

// Sign-magnitude int8: [in / 2][64], ordered so that interleaving the two table lookups gives [32][2].
struct Int8Dots : DotArithmetic {
    static constexpr int STEPS = 1, BYTES = 64, SCALES = 1;
    __m512i low[2], high[2];  // the low and high bytes of bfloat16(0) to bfloat16(127)

    Int8Dots() {
        alignas(64) uint8_t lows[128], highs[128];
        for (int i = 0; i < 128; i++) {
            const float number = float(i);
            uint32_t bits;
            std::memcpy(&bits, &number, sizeof bits);
            lows[i] = uint8_t(bits >> 16), highs[i] = uint8_t(bits >> 24);
        }
        for (int half = 0; half < 2; half++) {
            low[half] = _mm512_load_si512(lows + 64 * half);
            high[half] = _mm512_load_si512(highs + 64 * half);
        }
    }

    Weight unpack(const uint8_t* at, int, int column) const {
        const __m512i bytes = _mm512_loadu_si512(at);
        const __m512i lows = _mm512_permutex2var_epi8(low[0], bytes, low[1]);  // the lookup ignores the sign bit
        const __m512i magnitudes = _mm512_permutex2var_epi8(high[0], bytes, high[1]);
        const __m512i highs = _mm512_ternarylogic_epi32(magnitudes, bytes, _mm512_set1_epi8(-128), 0xF8);  // a | (b & c)
        return (__m512bh)(column == 0 ? _mm512_unpacklo_epi8(lows, highs) : _mm512_unpackhi_epi8(lows, highs));
    }
};
#endif
