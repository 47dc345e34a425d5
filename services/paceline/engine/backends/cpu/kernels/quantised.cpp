// Matmul with block-quantised weights (layers/block_formats.py) and activations that are rounded to int8 in the same
// groups of inputs.
//
// Each group's integer dot product is exact, and the groups are scaled and added in ascending order. The result
// therefore depends neither on the batch nor on the instruction set.
//
// A group of weights is unpacked into registers once, and all rows pass over it. Memory is then read at a steady rate
// for any number of rows, so a verify step costs little more than a decode step.
//
// A panel of 32 outputs is a sequence of blocks, as written by packing.py:
//   scales       float16 [1 or 2][32]          the scale, then the offset if the format has one
//   multipliers  int8 [groups][1 or 2][32]     of those, for each group; only if a block has several groups
//   groups       uint8 [groups][planes][32][4] 4 consecutive inputs per output
// With 8 bits, a plane is one quad of inputs. Otherwise it has the low 4 bits of two quads, the first in the low
// nibble, and a last plane has the remaining bits of all quads, the first in the lowest bits.
#include "quantised.h"

#include "integer_dot.h"

namespace quantised {
namespace {

constexpr int PLANE_BYTES = 4 * PANEL;
constexpr int HELD_COLUMNS = REGISTER == 16 || REGISTER == 4 ? 2 : 1;  // registers of outputs; these have 32 registers
constexpr int TILE_ROWS = REGISTER == 16 ? 4 : 2;                      // enough independent sums to hide the latency
constexpr long PREFETCH_BYTES = 2048;

template <int BITS_, int GROUP_, int GROUPS_, bool HAS_OFFSET_> struct Format {
    static constexpr int BITS = BITS_, GROUP = GROUP_, GROUPS = GROUPS_;  // inputs per group; groups per block
    static constexpr bool HAS_OFFSET = HAS_OFFSET_;
    static constexpr int QUADS = GROUP / 4, ZERO_POINT = HAS_OFFSET ? 0 : 1 << (BITS - 1);
    static constexpr int SCALES_BYTES = (1 + HAS_OFFSET) * PANEL * 2;
    static constexpr int MULTIPLIER_BYTES = GROUPS > 1 ? (1 + HAS_OFFSET) * PANEL : 0;  // per group
    static constexpr int HEADER_BYTES = SCALES_BYTES + GROUPS * MULTIPLIER_BYTES;
    static constexpr int GROUP_BYTES = GROUP * PANEL * BITS / 8, BLOCK_BYTES = HEADER_BYTES + GROUPS * GROUP_BYTES;
    using Dot = IntegerDot<BITS, ZERO_POINT>;

    static long blocks(long k) { return (k + GROUP * GROUPS - 1) / (GROUP * GROUPS); }
    static long panel_bytes(long k) { return blocks(k) * BLOCK_BYTES; }
};

// One group of one row's activations.
template <int QUADS> struct Input {
    int32_t quads[QUADS];
    int32_t correction;  // for the weights' zero point
    float scale;         // NaN if an activation is not finite
    float sum;           // of the rounded activations
};

INLINE void store_bytes(void* at, Ints x) {
#if PACELINE_LANES == 8
    const __m128i halves = _mm_packs_epi32(_mm256_castsi256_si128((__m256i)x), _mm256_extracti128_si256((__m256i)x, 1));
    _mm_storel_epi64((__m128i*)at, _mm_packs_epi16(halves, halves));
#else
    const Bytes bytes = __builtin_convertvector(x, Bytes);
    std::memcpy(at, &bytes, sizeof bytes);
#endif
}

// Rounds the first `count` activations to multiples of 1/127 of their largest magnitude. The rest are 0.
template <class F, class T> INLINE void quantise_group(const T* x, long count, Input<F::QUADS>& out) {
    constexpr int VECTORS = F::GROUP / LANES;
    Vector values[VECTORS], peak = vector(0.0f), total = vector(0.0f);
    for (int v = 0; v < VECTORS; v++) {
        Vector magnitudes = values[v] = count > v * LANES ? load(x + v * LANES, count - v * LANES) : vector(0.0f);
        FOR_EACH_REGISTER {
            const Reg magnitude = (Reg)((Ints)magnitudes.part[i] & 0x7FFFFFFF);
            magnitudes.part[i] = magnitude == magnitude ? magnitude : broadcast(INFINITY);
        }
        peak = max_lanes(peak, magnitudes);
    }
    const float top = reduce_max(peak), factor = 127.0f / top;
    if (__builtin_expect(!(top < INFINITY && factor < INFINITY), 0)) {
        out = {};
        out.scale = top < INFINITY ? 0.0f : NAN;
        return;
    }
    for (int v = 0; v < VECTORS; v++) {
        const Vector rounded = values[v] * vector(factor) + vector(ROUND_BIAS) - vector(ROUND_BIAS);
        FOR_EACH_REGISTER store_bytes((int8_t*)out.quads + v * LANES + i * REGISTER, __builtin_convertvector(rounded.part[i], Ints));
        total = total + rounded;
    }
    const float integer_sum = sum(total);
    out.correction = F::Dot::SUBTRACTS_ZERO_POINT ? 0 : -F::ZERO_POINT * int32_t(integer_sum);
    out.scale = top / 127.0f;
    out.sum = integer_sum * out.scale;
}

// Returns [passes of up to MAX_ROWS rows][groups][rows of the pass].
template <class F, class T> const void* quantise(const T* x, long rows, long k) {
    const long groups = F::blocks(k) * F::GROUPS;
    auto* inputs = thread_scratch<Input<F::QUADS>>(rows * groups);
    for (long r = 0; r < rows; r++) {
        const long first = r / MAX_ROWS * MAX_ROWS, count = std::min(MAX_ROWS, rows - first);
        for (long g = 0; g < groups; g++)
            quantise_group<F>(x + r * k + g * F::GROUP, k - g * F::GROUP, inputs[first * groups + g * count + r - first]);
    }
    return inputs;
}

INLINE Reg load_float16(const uint8_t* at) {
#if PACELINE_LANES == 16
    return _mm512_cvtph_ps(_mm256_loadu_si256((const __m256i*)at));
#elif PACELINE_LANES == 8
    return _mm256_cvtph_ps(_mm_loadu_si128((const __m128i*)at));
#elif PACELINE_LANES == 4
    return vcvt_f32_f16(vld1_f16((const __fp16*)at));
#elif defined(__x86_64__)
    return Reg{_cvtsh_ss(*(const uint16_t*)at)};
#else
    return Reg{float(*(const __fp16*)at)};
#endif
}

// One group of weights for one register of outputs.
template <class F> struct Column {
    typename F::Dot::Weights quads[F::QUADS];
    Reg scale, offset;

    __attribute__((always_inline)) void load(const uint8_t* block, int group, int output) {
        const uint8_t* planes = block + F::HEADER_BYTES + group * F::GROUP_BYTES + 4 * output;
        const auto plane = [&](int index) { return read<Words>((const uint32_t*)(planes + index * PLANE_BYTES)); };
#pragma GCC unroll 8
        for (int q = 0; q < F::QUADS; q++) {
            Words values = F::BITS == 8 ? plane(q) : (plane(q / 2) >> 4 * (q % 2)) & 0x0F0F0F0Fu;
            if constexpr (F::BITS == 5 || F::BITS == 6) {
                constexpr int HIGH_BITS = F::BITS - 4;
                const Words high = plane(F::QUADS / 2);
                const int shift = 4 - q * HIGH_BITS;
                values |= (shift >= 0 ? high << shift : high >> -shift) & (0x10101010u * ((1 << HIGH_BITS) - 1));
            }
            quads[q].set(values);
        }
        scale = factor(block, group, output, 0);
        if constexpr (F::HAS_OFFSET) offset = factor(block, group, output, 1);
    }

  private:
    // The product of a float16 and an int8 is exact.
    static Reg factor(const uint8_t* block, int group, int output, int index) {
        const Reg shared = load_float16(block + 2 * (index * PANEL + output));
        if constexpr (F::GROUPS == 1) return shared;
        const uint8_t* multipliers = block + F::SCALES_BYTES + group * F::MULTIPLIER_BYTES + index * PANEL + output;
        return shared * __builtin_convertvector(widen_signed(multipliers), Reg);
    }
};

// Adds one group of ROWS rows to their sums [ROWS][PANEL].
template <class F, int ROWS>
INLINE void accumulate(const Column<F> (&columns)[HELD_COLUMNS], const Input<F::QUADS>* x, float* sums) {
    typename F::Dot dots[ROWS][HELD_COLUMNS] = {};
#pragma GCC unroll 8
    for (int q = 0; q < F::QUADS; q++)
#pragma GCC unroll 4
        for (int r = 0; r < ROWS; r++) {
            const typename F::Dot::Inputs inputs(x[r].quads[q]);
#pragma GCC unroll 2
            for (int c = 0; c < HELD_COLUMNS; c++) {
                if (q == 0 && F::ZERO_POINT && !F::Dot::SUBTRACTS_ZERO_POINT) dots[r][c].sum = Ints{} + x[r].correction;
                dots[r][c].add(q, columns[c].quads[q], inputs);
            }
        }
#pragma GCC unroll 4
    for (int r = 0; r < ROWS; r++) {
        const Reg scale = broadcast(x[r].scale), sum = broadcast(x[r].sum);
#pragma GCC unroll 2
        for (int c = 0; c < HELD_COLUMNS; c++) {
            float* at = sums + r * PANEL + c * REGISTER;
            Reg total = fma(__builtin_convertvector(dots[r][c].sum, Reg) * scale, columns[c].scale, load_reg(at));
            if constexpr (F::HAS_OFFSET) total = fma(sum, columns[c].offset, total);
            store_reg(at, total);
        }
    }
}

template <class F> INLINE void add_group(const uint8_t* block, int group, const Input<F::QUADS>* x, long rows, float* sums) {
    constexpr int SHARE_BYTES = F::BLOCK_BYTES / F::GROUPS;
#pragma GCC unroll 20
    for (int line = 0; line < SHARE_BYTES; line += 64) __builtin_prefetch(block + group * SHARE_BYTES + PREFETCH_BYTES + line);
#pragma GCC unroll 1
    for (int output = 0; output < PANEL; output += HELD_COLUMNS * REGISTER) {
        Column<F> columns[HELD_COLUMNS];
#pragma GCC unroll 2
        for (int c = 0; c < HELD_COLUMNS; c++) columns[c].load(block, group, output + c * REGISTER);
        long r = 0;
        for (; r + TILE_ROWS <= rows; r += TILE_ROWS) accumulate<F, TILE_ROWS>(columns, x + r, sums + r * PANEL + output);
        for (; r < rows; r++) accumulate<F, 1>(columns, x + r, sums + r * PANEL + output);
    }
}

// The two panels advance together, because a core reads two streams faster than one.
template <class F>
void multiply(const void* inputs, long first_row, long rows, long k, const uint8_t* first, const uint8_t* second,
              float* sums) {
    const long blocks = F::blocks(k), panels = second ? 2 : 1, gap = second ? second - first : 0;
    const auto* x = (const Input<F::QUADS>*)inputs + first_row * blocks * F::GROUPS;
    for (long panel = 0; panel < panels; panel++) std::memset(sums + panel * MAX_ROWS * PANEL, 0, rows * PANEL * sizeof(float));
    for (const uint8_t* block = first; block < first + blocks * F::BLOCK_BYTES; block += F::BLOCK_BYTES)
#pragma GCC unroll 1
        for (int group = 0; group < F::GROUPS; group++, x += rows)
#pragma GCC unroll 1
            for (long panel = 0; panel < panels; panel++)
                add_group<F>(block + panel * gap, group, x, rows, sums + panel * MAX_ROWS * PANEL);
}

template <class F> constexpr Kernel KERNEL{F::panel_bytes, quantise<F, float>, quantise<F, bf16>, multiply<F>};

// In the order of block_formats.FORMATS.
constexpr Kernel KERNELS[] = {
    KERNEL<Format<8, 32, 1, false>>,   // Q8_0
    KERNEL<Format<4, 32, 1, false>>,   // Q4_0
    KERNEL<Format<4, 32, 1, true>>,    // Q4_1
    KERNEL<Format<5, 32, 1, false>>,   // Q5_0
    KERNEL<Format<5, 32, 1, true>>,    // Q5_1
    KERNEL<Format<4, 32, 8, true>>,    // Q4_K
    KERNEL<Format<5, 32, 8, true>>,    // Q5_K
    KERNEL<Format<6, 16, 16, false>>,  // Q6_K
};

}  // namespace

const Kernel& kernel_of(const Linear& linear) { return KERNELS[linear.block_format - 1]; }

}  // namespace quantised
