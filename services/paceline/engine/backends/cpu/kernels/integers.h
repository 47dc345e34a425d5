// Products of integers: each row rounded to int8 by a scale of its own, weights int8 with a scale for each output.
//
// Sums of integers are exact, so their order is whatever the processor likes best: bits are the same everywhere. Weights
// and rows stay within ±127: two products of them, which AVX adds in 16 bits, then fit.
//
// Weights: [panels][in / 4][32][4].
#pragma once

#include "outputs.h"
#include "weights.h"

namespace integers {

constexpr int MOST_ROWS = REGISTER == 16 ? 12 : REGISTER == 1 ? 1 : 4;
constexpr int columns_of(int rows) { return REGISTER == 16 ? 2 : rows <= 2 || REGISTER == 1 ? 4 : 2; }

// Four inputs of a row times four of as many outputs as a register has lanes. SHIFT is what is added to inputs so that
// they have no sign.
#if PACELINE_LANES == 16 && defined(__AVX512VNNI__)
constexpr int SHIFT = 128;

struct Four {
    __m512i x;

    explicit Four(int32_t four) : x(_mm512_set1_epi32(four)) {}
    Ints add(Ints sum, Ints w) const { return (Ints)_mm512_dpbusd_epi32((__m512i)sum, x, (__m512i)w); }
};
#elif PACELINE_LANES == 16
constexpr int SHIFT = 0;

struct Four {
    __m512i size;
    __mmask64 negative;

    explicit Four(int32_t four) {
        const __m512i x = _mm512_set1_epi32(four);
        size = _mm512_abs_epi8(x), negative = _mm512_movepi8_mask(x);
    }
    Ints add(Ints sum, Ints w) const {
        const __m512i turned = _mm512_mask_sub_epi8((__m512i)w, negative, _mm512_setzero_si512(), (__m512i)w);
        return sum + (Ints)_mm512_madd_epi16(_mm512_maddubs_epi16(size, turned), _mm512_set1_epi16(1));
    }
};
#elif PACELINE_LANES == 8
constexpr int SHIFT = 0;

struct Four {
    __m256i x;

    explicit Four(int32_t four) : x(_mm256_set1_epi32(four)) {}
    Ints add(Ints sum, Ints w) const {  // weights give the size, which is then the same for all rows
        const __m256i pairs = _mm256_maddubs_epi16(_mm256_abs_epi8((__m256i)w), _mm256_sign_epi8(x, (__m256i)w));
        return sum + (Ints)_mm256_madd_epi16(pairs, _mm256_set1_epi16(1));
    }
};
#elif PACELINE_LANES == 4
constexpr int SHIFT = 0;

struct Four {
    int8x8_t x;

    explicit Four(int32_t four) : x(vreinterpret_s8_s32(vdup_n_s32(four))) {}
    Ints add(Ints sum, Ints w) const {
        const int8x16_t all = (int8x16_t)w;
        const int16x8_t low = vmull_s8(vget_low_s8(all), x), high = vmull_s8(vget_high_s8(all), x);
        return (Ints)vpadalq_s16((int32x4_t)sum, vpaddq_s16(low, high));
    }
};
#else
constexpr int SHIFT = 0;

struct Four {
    int8_t x[4];

    explicit Four(int32_t four) { std::memcpy(x, &four, sizeof four); }
    Ints add(Ints sum, Ints w) const {
        int8_t bytes[4];
        std::memcpy(bytes, &w, sizeof bytes);
        for (int i = 0; i < 4; i++) sum[0] += x[i] * bytes[i];
        return sum;
    }
};
#endif

// A row as integers, plus SHIFT; returns what they are multiplied by to be the row. A row that is not finite has NaN.
template <class T> float rounded_row(const T* x, long k, uint8_t* out) {
    Vector peak = vector(0.0f), broken = vector(0.0f);
    for (long i = 0; i < k; i += LANES) {
        Vector v = load(x + i, k - i);
        broken = broken + (v - v);  // NaN of infinities and NaN
        EACH v.part[i] = (Reg)((Ints)v.part[i] & 0x7FFFFFFF);
        peak = larger(peak, v);
    }
    const float top = most(peak), factor = 127.0f / top;
    const bool finite = sum(broken) == 0, flat = !(factor < INFINITY);
    if (!finite || flat) {
        std::memset(out, SHIFT, k);
        return finite ? 0.0f : NAN;
    }
    const Reg shift = spread(0x1.8p23f);  // floats from here on are whole numbers
    for (long i = 0; i < k; i += LANES) {
        Vector v = load(x + i, k - i);
        int32_t whole[LANES];
        uint8_t bytes[LANES];
        EACH {
            const Reg nearest = v.part[i] * factor + shift - shift;
            const Ints integers = __builtin_convertvector(nearest, Ints) + SHIFT;
            std::memcpy(whole + i * REGISTER, &integers, sizeof integers);
        }
        for (int lane = 0; lane < LANES; lane++) bytes[lane] = uint8_t(whole[lane]);
        std::memcpy(out + i, bytes, k - i < LANES ? k - i : LANES);
    }
    return top / 127.0f;
}

template <int ROWS, class P> void some_rows(const P& t, const uint8_t* panel, const bf16* scales, long row, long first_output) {
    constexpr int COUNT = columns_of(ROWS);
    const int32_t* first = t.x + row * t.fours;
    for (int column = 0; column < COLUMNS; column += COUNT) {
        Ints sums[ROWS][COUNT] = {}, shifts[COUNT] = {};
        const uint8_t* weights = panel + column * REGISTER * 4;
        for (long i = 0; i < t.fours; i++, weights += PANEL * 4) {
            Ints w[COUNT];
#pragma GCC unroll 8
            for (int c = 0; c < COUNT; c++) {
                w[c] = read<Ints>((const int32_t*)weights + c * REGISTER);
                if (SHIFT) shifts[c] = Four(0x01010101).add(shifts[c], w[c]);
            }
            for (int line = 0; line < PANEL * 4; line += 64) __builtin_prefetch(weights + AHEAD + line);
#pragma GCC unroll 12
            for (int r = 0; r < ROWS; r++) {
                const Four x(first[r * t.fours + i]);
#pragma GCC unroll 8
                for (int c = 0; c < COUNT; c++) sums[r][c] = x.add(sums[r][c], w[c]);
            }
        }
        for (int r = 0; r < ROWS; r++)
            for (int c = 0; c < COUNT; c++) {
                const Reg exact = __builtin_convertvector(sums[r][c] - SHIFT * shifts[c], Reg);
                const Reg scale = widen(read<Halves>(scales + (column + c) * REGISTER));
                const Reg sum = exact * scale * t.scales_of_rows[row + r];
                finish(t.out, row + r, first_output + (column + c) * REGISTER, sum);
            }
    }
}

template <class P, int ROWS = MOST_ROWS>
void for_rows(const P& t, const uint8_t* panel, const bf16* scales, long row, long rows, long first_output) {
    if constexpr (ROWS > 1)
        if (rows < ROWS) return for_rows<P, ROWS - 1>(t, panel, scales, row, rows, first_output);
    some_rows<ROWS>(t, panel, scales, row, first_output);
}

// One product; every thread rounds all rows for itself.
template <class T> struct Product {
    const Linear& l;
    Out<T> out;
    long rows, fours;
    const float* scales_of_rows;
    const int32_t* x;  // [rows, fours]

    Product(const T* rows_of, const Linear& linear, const T* residual, T* to, long count, long k, long n)
        : l(linear), out{(const T*)linear.bias, residual, to, n}, rows(count), fours(k / 4) {
        uint8_t* whole = room_for<uint8_t>(rows * k);
        float* scales = room_for<float>(rows);
        for (long r = 0; r < rows; r++) scales[r] = rounded_row(rows_of + r * k, k, whole + r * k);
        scales_of_rows = scales, x = (const int32_t*)whole;
    }

    void panel(long number) const {
        const uint8_t* weights = (const uint8_t*)l.weights + number * PANEL * fours * 4;
        const long blocks = (rows + MOST_ROWS - 1) / MOST_ROWS;
        for (long b = 0; b < blocks; b++) {
            const long begin = rows * b / blocks, end = rows * (b + 1) / blocks;
            for_rows(*this, weights, l.scales + number * PANEL, begin, end - begin, number * PANEL);
        }
    }
};

}  // namespace integers
