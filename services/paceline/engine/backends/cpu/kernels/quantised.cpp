// Matmul with block-quantised weights (block_formats.h) and activations that are rounded to int8 in the same
// groups of inputs.
//
// Each group's integer dot product is exact, and the groups are scaled and added in ascending order. The result
// therefore depends neither on the batch nor on the instruction set.
//
// A group of weights is unpacked once for all rows, so memory is read at a steady rate. The few rows of a verify step
// form one register tile, in which prefetching, unpacking and arithmetic are interleaved, and so overlap.
#include "quantised.h"

#include "block_formats.h"

namespace quantised {
namespace {

constexpr int TILE_COLUMNS = 2;  // registers of outputs, which share each broadcast of activations
constexpr int TILE_ROWS = 4;
constexpr int MAX_SINGLE_TILE_ROWS = REGISTER == 1 ? 0 : 6;  // their sums take 12 of AVX2's 16 registers
constexpr int ANY_ROWS = 0;
constexpr long PREFETCH_BYTES = 8192;

// Returns [passes of up to MAX_ROWS rows][groups][rows of the pass].
template <class F, class T> const void* quantise(Barrier& team, const T* x, long rows, long k) {
    const long groups = F::blocks(k) * F::GROUPS;
    return quantise_on_team<Input<F::QUADS>>(team, rows, groups, rows * groups, [=](auto* inputs, long begin, long end) {
        count_work("quantisation", (end - begin) * F::GROUP, rows);
        for (long r = 0; r < rows; r++) {
            const long first = r / MAX_ROWS * MAX_ROWS, count = std::min(MAX_ROWS, rows - first);
            for (long g = begin; g < end; g++)
                quantise_group<F>(x + r * k + g * F::GROUP, k - g * F::GROUP, inputs[first * groups + g * count + r - first]);
        }
    });
}

// The bytes of one group for a tile's outputs, with their share of the block's header.
template <class F> constexpr int TILE_BYTES = F::BLOCK_BYTES / F::GROUPS * TILE_COLUMNS / COLUMNS;

// Prefetches one quad's share of TILE_BYTES.
// Into the L2 cache: on Zen 4, bursts of prefetches into the L1 cache read memory at only 0.6 times the rate.
template <class F> INLINE void prefetch_share(const uint8_t* ahead, int quad) {
    constexpr int LINES = (TILE_BYTES<F> + CACHE_LINE - 1) / CACHE_LINE;
#pragma GCC unroll 4
    for (int line = quad * LINES / F::QUADS; line < (quad + 1) * LINES / F::QUADS; line++)
        __builtin_prefetch(ahead + line * CACHE_LINE, 0, 2);
}

// Adds one group of ROWS rows to their sums [ROWS][PANEL].
template <class F, int ROWS, bool PREFETCHES = false, class Source>
INLINE void accumulate(const Source (&columns)[TILE_COLUMNS], const Input<F::QUADS>* x, float* sums,
                       const uint8_t* ahead = nullptr) {
    using Dot = typename F::Dot;
    asm volatile("" : "+r"(x));  // otherwise GCC hoists the broadcasts out of the caller's loop, and spills them
    Dot dots[ROWS][TILE_COLUMNS] = {};
#pragma GCC unroll 8
    for (int q = 0; q < F::QUADS; q++) {
        if constexpr (PREFETCHES) prefetch_share<F>(ahead, q);
        typename Dot::Weights weights[TILE_COLUMNS];
#pragma GCC unroll 2
        for (int c = 0; c < TILE_COLUMNS; c++) weights[c] = columns[c].quad(q);
#pragma GCC unroll 6
        for (int r = 0; r < ROWS; r++) {
            const typename Dot::Inputs inputs(x[r].quads[q]);
#pragma GCC unroll 2
            for (int c = 0; c < TILE_COLUMNS; c++) {
                if constexpr (F::NEEDS_CORRECTION)
                    if (q == 0) dots[r][c].start(x[r].correction);
                dots[r][c].add(q, weights[c], inputs);
            }
        }
    }
    Reg scales[TILE_COLUMNS], offsets[TILE_COLUMNS];
#pragma GCC unroll 2
    for (int c = 0; c < TILE_COLUMNS; c++) {
        scales[c] = columns[c].factor(SCALE);
        if constexpr (F::HAS_OFFSET) offsets[c] = columns[c].factor(OFFSET);
    }
#pragma GCC unroll 6
    for (int r = 0; r < ROWS; r++) {
        const Reg scale = broadcast(x[r].scale), sum = broadcast(x[r].sum);
#pragma GCC unroll 2
        for (int c = 0; c < TILE_COLUMNS; c++) {
            float* at = sums + r * PANEL + c * REGISTER;
            Reg total = fma(__builtin_convertvector(dots[r][c].sum, Reg) * scale, scales[c], load_reg(at));
            if constexpr (F::HAS_OFFSET) total = fma(sum, offsets[c], total);
            store_reg(at, total);
        }
    }
}

// The same for any number of rows, in tiles of ROWS and then smaller ones.
template <class F, int ROWS = TILE_ROWS, class Source>
INLINE void accumulate_tiles(Source (&columns)[TILE_COLUMNS], const Input<F::QUADS>* x, long rows, float* sums) {
#pragma GCC unroll 1
    for (; rows >= ROWS; rows -= ROWS, x += ROWS, sums += ROWS * PANEL) {
        // AVX2 has no registers to spare, so each tile reads the weights from the L1 cache.
        if constexpr (REGISTER == 8) asm volatile("" : : "r"(columns[0].data()) : "memory");
        accumulate<F, ROWS>(columns, x, sums);
    }
    if constexpr (ROWS > 1) accumulate_tiles<F, ROWS / 2>(columns, x, rows, sums);
}

template <class F, int ROWS>
INLINE void add_group(const uint8_t* block, long group, const Input<F::QUADS>* x, long rows, float* sums) {
    const uint8_t* ahead = block + group * (F::BLOCK_BYTES / F::GROUPS) + PREFETCH_BYTES;
#pragma GCC unroll 1
    for (long output = 0; output < PANEL; output += TILE_COLUMNS * REGISTER, ahead += TILE_BYTES<F>) {
        PackedColumn<F> packed[TILE_COLUMNS] = {{block, group, output}, {block, group, output + REGISTER}};
        if constexpr (ROWS != ANY_ROWS) {
            accumulate<F, ROWS, true>(packed, x, sums + output, ahead);
        } else {
#pragma GCC unroll 8
            for (int q = 0; q < F::QUADS; q++) prefetch_share<F>(ahead, q);
            if constexpr (F::BITS == 8 && REGISTER == 8) {  // a copy would cost more than it saves
                accumulate_tiles<F>(packed, x, rows, sums + output);
            } else {
                Column<F> unpacked[TILE_COLUMNS] = {Column<F>(packed[0]), Column<F>(packed[1])};
                accumulate_tiles<F>(unpacked, x, rows, sums + output);
            }
        }
    }
}

// The two panels advance together, because a core reads two streams faster than one.
template <class F, int ROWS>
__attribute__((noipa)) void add_panels(const Input<F::QUADS>* x, long rows, long blocks, const uint8_t* first,
                                       long panels, long gap, float* sums) {
    for (const uint8_t* block = first; block < first + blocks * F::BLOCK_BYTES; block += F::BLOCK_BYTES)
#pragma GCC unroll 1
        for (long group = 0; group < F::GROUPS; group++, x += rows)
#pragma GCC unroll 1
            for (long panel = 0; panel < panels; panel++)
                add_group<F, ROWS>(block + panel * gap, group, x, rows, sums + panel * MAX_ROWS * PANEL);
}

template <class F, int ROWS = MAX_SINGLE_TILE_ROWS> constexpr auto add_panels_for(long rows) {
    if constexpr (ROWS == ANY_ROWS)
        return add_panels<F, ANY_ROWS>;
    else
        return rows == ROWS ? add_panels<F, ROWS> : add_panels_for<F, ROWS - 1>(rows);
}

template <class F>
void multiply(const void* inputs, long first_row, long rows, long k, const uint8_t* first, const uint8_t* second,
              float* sums) {
    const long blocks = F::blocks(k), panels = second ? 2 : 1, gap = second ? second - first : 0;
    const auto* x = (const Input<F::QUADS>*)inputs + first_row * blocks * F::GROUPS;
    for (long panel = 0; panel < panels; panel++) std::memset(sums + panel * MAX_ROWS * PANEL, 0, rows * PANEL * sizeof(float));
    add_panels_for<F>(rows)(x, rows, blocks, first, panels, gap, sums);
}

template <class F> constexpr Kernel KERNEL{F::panel_bytes, quantise<F, float>, quantise<F, bf16>, multiply<F>};

constexpr auto KERNELS = for_each_format([](auto format) { return KERNEL<decltype(format)>; });

}  // namespace

const Kernel& kernel_of(const Linear& linear) { return KERNELS[linear.block_format - 1]; }

}  // namespace quantised
