// W8A8 matmul: activations are quantised to int8 per row, and weights are int8 with one scale per output.
//
// Integer sums are exact, so any summation order is bitwise reproducible. Both operands stay within ±127, so the sum of
// two products fits the 16 bits in which AVX adds them.
//
// Weights: [panels][in / 4][32][4].
#pragma once

#include "epilogue.h"
#include "weights.h"

namespace w8a8 {

constexpr int MAX_ROWS = REGISTER == 16 ? 12 : REGISTER == 1 ? 1 : 4;
constexpr int tile_columns(int rows) { return REGISTER == 16 ? 2 : rows <= 2 || REGISTER == 1 ? 4 : 2; }

// Four int8 inputs of a row. `add` accumulates their dot product with four weights per lane. SHIFT is added to the
// inputs where the instruction needs them unsigned.
#if PACELINE_LANES == 16 && defined(__AVX512VNNI__)
constexpr int SHIFT = 128;

struct InputQuad {
    __m512i x;

    explicit InputQuad(int32_t packed) : x(_mm512_set1_epi32(packed)) {}
    Ints add(Ints sum, Ints w) const { return (Ints)_mm512_dpbusd_epi32((__m512i)sum, x, (__m512i)w); }
};
#elif PACELINE_LANES == 16
constexpr int SHIFT = 0;

struct InputQuad {
    __m512i magnitude;
    __mmask64 negative;

    explicit InputQuad(int32_t packed) {
        const __m512i x = _mm512_set1_epi32(packed);
        magnitude = _mm512_abs_epi8(x), negative = _mm512_movepi8_mask(x);
    }
    Ints add(Ints sum, Ints w) const {
        const __m512i signed_weights = _mm512_mask_sub_epi8((__m512i)w, negative, _mm512_setzero_si512(), (__m512i)w);
        return sum + (Ints)_mm512_madd_epi16(_mm512_maddubs_epi16(magnitude, signed_weights), _mm512_set1_epi16(1));
    }
};
#elif PACELINE_LANES == 8
constexpr int SHIFT = 0;

struct InputQuad {
    __m256i x;

    explicit InputQuad(int32_t packed) : x(_mm256_set1_epi32(packed)) {}
    Ints add(Ints sum, Ints w) const {  // the weights are the unsigned operand, so their abs is shared by all rows
        const __m256i pairs = _mm256_maddubs_epi16(_mm256_abs_epi8((__m256i)w), _mm256_sign_epi8(x, (__m256i)w));
        return sum + (Ints)_mm256_madd_epi16(pairs, _mm256_set1_epi16(1));
    }
};
#elif PACELINE_LANES == 4
constexpr int SHIFT = 0;

struct InputQuad {
    int8x8_t x;

    explicit InputQuad(int32_t packed) : x(vreinterpret_s8_s32(vdup_n_s32(packed))) {}
    Ints add(Ints sum, Ints w) const {
        const int8x16_t all = (int8x16_t)w;
        const int16x8_t low = vmull_s8(vget_low_s8(all), x), high = vmull_s8(vget_high_s8(all), x);
        return (Ints)vpadalq_s16((int32x4_t)sum, vpaddq_s16(low, high));
    }
};
#else
constexpr int SHIFT = 0;

struct InputQuad {
    int8_t x[4];

    explicit InputQuad(int32_t packed) { std::memcpy(x, &packed, sizeof packed); }
    Ints add(Ints sum, Ints w) const {
        int8_t bytes[4];
        std::memcpy(bytes, &w, sizeof bytes);
        for (int i = 0; i < 4; i++) sum[0] += x[i] * bytes[i];
        return sum;
    }
};
#endif

// Quantises a row to int8 plus SHIFT and returns its scale, which is NaN if the row is not finite.
template <class T> float quantise_row(const T* x, long k, uint8_t* out) {
    Vector peak = vector(0.0f), nan_check = vector(0.0f);
    for (long i = 0; i < k; i += LANES) {
        Vector v = load(x + i, k - i);
        nan_check = nan_check + (v - v);  // NaN if any input is infinite or NaN
        FOR_EACH_REGISTER v.part[i] = (Reg)((Ints)v.part[i] & 0x7FFFFFFF);
        peak = max_lanes(peak, v);
    }
    const float top = reduce_max(peak), factor = 127.0f / top;
    const bool finite = sum(nan_check) == 0, all_zero = !(factor < INFINITY);
    if (!finite || all_zero) {
        std::memset(out, SHIFT, k);
        return finite ? 0.0f : NAN;
    }
    const Reg shift = broadcast(0x1.8p23f);  // adding this rounds to an integer
    for (long i = 0; i < k; i += LANES) {
        Vector v = load(x + i, k - i);
        int32_t quantised[LANES];
        uint8_t bytes[LANES];
        FOR_EACH_REGISTER {
            const Reg nearest = v.part[i] * factor + shift - shift;
            const Ints integers = __builtin_convertvector(nearest, Ints) + SHIFT;
            std::memcpy(quantised + i * REGISTER, &integers, sizeof integers);
        }
        for (int lane = 0; lane < LANES; lane++) bytes[lane] = uint8_t(quantised[lane]);
        std::memcpy(out + i, bytes, k - i < LANES ? k - i : LANES);
    }
    return top / 127.0f;
}

template <int ROWS, class P>
void compute_tile(const P& t, const uint8_t* panel, const bf16* scales, long row, long first_output) {
    constexpr int COUNT = tile_columns(ROWS);
    const int32_t* first = t.x + row * t.quads;
    for (int column = 0; column < COLUMNS; column += COUNT) {
        Ints sums[ROWS][COUNT] = {}, shifts[COUNT] = {};
        const uint8_t* weights = panel + column * REGISTER * 4;
        for (long i = 0; i < t.quads; i++, weights += PANEL * 4) {
            Ints w[COUNT];
#pragma GCC unroll 8
            for (int c = 0; c < COUNT; c++) {
                w[c] = read<Ints>((const int32_t*)weights + c * REGISTER);
                if (SHIFT) shifts[c] = InputQuad(0x01010101).add(shifts[c], w[c]);
            }
            for (int line = 0; line < PANEL * 4; line += 64) __builtin_prefetch(weights + PREFETCH_DISTANCE + line);
#pragma GCC unroll 12
            for (int r = 0; r < ROWS; r++) {
                const InputQuad x(first[r * t.quads + i]);
#pragma GCC unroll 8
                for (int c = 0; c < COUNT; c++) sums[r][c] = x.add(sums[r][c], w[c]);
            }
        }
        for (int r = 0; r < ROWS; r++)
            for (int c = 0; c < COUNT; c++) {
                const Reg exact = __builtin_convertvector(sums[r][c] - SHIFT * shifts[c], Reg);
                const Reg scale = widen(read<Halves>(scales + (column + c) * REGISTER));
                const Reg sum = exact * scale * t.row_scales[row + r];
                finish(t.out, row + r, first_output + (column + c) * REGISTER, sum);
            }
    }
}

template <class P, int ROWS = MAX_ROWS>
void select_tile(const P& t, const uint8_t* panel, const bf16* scales, long row, long rows, long first_output) {
    if constexpr (ROWS > 1)
        if (rows < ROWS) return select_tile<P, ROWS - 1>(t, panel, scales, row, rows, first_output);
    compute_tile<ROWS>(t, panel, scales, row, first_output);
}

// Every thread quantises all input rows for itself.
template <class T> struct Matmul {
    const Linear& l;
    Out<T> out;
    long rows, quads;
    const float* row_scales;
    const int32_t* x;  // [rows, fours]

    Matmul(const T* input, const Linear& linear, const T* residual, T* to, long count, long k, long n)
        : l(linear), out{(const T*)linear.bias, residual, to, n}, rows(count), quads(k / 4) {
        uint8_t* quantised = thread_scratch<uint8_t>(rows * k);
        float* scales = thread_scratch<float>(rows);
        for (long r = 0; r < rows; r++) scales[r] = quantise_row(input + r * k, k, quantised + r * k);
        row_scales = scales, x = (const int32_t*)quantised;
    }

    void panel(long index) const {
        const uint8_t* weights = (const uint8_t*)l.weights + index * PANEL * quads * 4;
        const long blocks = (rows + MAX_ROWS - 1) / MAX_ROWS;
        for (long b = 0; b < blocks; b++) {
            const long begin = rows * b / blocks, end = rows * (b + 1) / blocks;
            select_tile(*this, weights, l.scales + index * PANEL, begin, end - begin, index * PANEL);
        }
    }
};

}  // namespace w8a8
