// Matmul with block-quantised weights (block_formats.h) and activations that are rounded to int8 in the same
// groups of inputs.
//
// Each group's integer dot product is exact, and the groups are scaled and added in ascending order. The result
// therefore depends neither on the batch nor on the instruction set.
//
// A group of weights is unpacked into registers once, and all rows pass over it. Memory is then read at a steady rate
// for any number of rows, so a verify step costs little more than a decode step.
#include "quantised.h"

#include "block_formats.h"

namespace quantised {
namespace {

constexpr int HELD_COLUMNS = REGISTER == 16 || REGISTER == 4 ? 2 : 1;  // registers of outputs; these have 32 registers
constexpr int TILE_ROWS = REGISTER == 16 ? 4 : 2;                      // enough independent sums to hide the latency
constexpr long PREFETCH_BYTES = 8192;

// Returns [passes of up to MAX_ROWS rows][groups][rows of the pass].
template <class F, class T> const void* quantise(Barrier& team, const T* x, long rows, long k) {
    const long groups = F::blocks(k) * F::GROUPS;
    return quantise_on_team<Input<F::QUADS>>(team, rows, groups, rows * groups, [=](auto* inputs, long begin, long end) {
        for (long r = 0; r < rows; r++) {
            const long first = r / MAX_ROWS * MAX_ROWS, count = std::min(MAX_ROWS, rows - first);
            for (long g = begin; g < end; g++)
                quantise_group<F>(x + r * k + g * F::GROUP, k - g * F::GROUP, inputs[first * groups + g * count + r - first]);
        }
    });
}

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
    // Into the L2 cache: on Zen 4, such bursts of prefetches into the L1 cache read memory at only 0.6 times the rate.
    const uint8_t* ahead = block + group * SHARE_BYTES + PREFETCH_BYTES;
#pragma GCC unroll 20
    for (int line = 0; line < SHARE_BYTES; line += 64) __builtin_prefetch(ahead + line, 0, 2);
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

constexpr auto KERNELS = for_each_format([](auto format) { return KERNEL<decltype(format)>; });

}  // namespace

const Kernel& kernel_of(const Linear& linear) { return KERNELS[linear.block_format - 1]; }

}  // namespace quantised
