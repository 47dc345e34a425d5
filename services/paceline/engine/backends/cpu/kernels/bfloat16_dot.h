// Matmul with the AVX512-BF16 dot-product instruction, for weights with at most one scale per output.
#pragma once

#include "epilogue.h"
#include "weights.h"

#ifdef PACELINE_DOTS
namespace bfloat16_dot {

// There are registers for 12 rows, but rows a power of two apart share one set of an 8-way L1 cache.
constexpr int MAX_ROWS = 8;

template <class W> class Matmul {
  public:
    Matmul(const bf16* x, const Linear& linear, const Out<bf16>& out, long rows, long k)
        : linear_(linear), out_(out), rows_(rows), pairs_(k / 2), inputs_((const int32_t*)x) {}

    // Computes two panels, or one if the numbers are equal.
    void panels(long first, long second) const {
        panel(first);
        if (second != first) panel(second);
    }

  private:
    void panel(long index) const {
        const long bytes = pairs_ * W::BYTES, tiles = (rows_ + MAX_ROWS - 1) / MAX_ROWS;
        const uint8_t* weights = (const uint8_t*)linear_.weights + index * bytes;
        PanelPrefetcher next(weights, bytes, W::BYTES, tiles);
        for (long t = 0; t < tiles; t++) {
            const long begin = rows_ * t / tiles, end = rows_ * (t + 1) / tiles;
            select_tile(end - begin, begin, index, weights, next);
        }
    }

    template <int ROWS = MAX_ROWS>
    void select_tile(long rows, long row, long panel, const uint8_t* weights, PanelPrefetcher& next) const {
        if constexpr (ROWS > 1)
            if (rows < ROWS) return select_tile<ROWS - 1>(rows, row, panel, weights, next);
        next = compute_tile<ROWS>(row, panel, weights, next);
    }

    template <int ROWS>
    __attribute__((noinline)) PanelPrefetcher compute_tile(long row, long panel, const uint8_t* weights,
                                                           PanelPrefetcher next) const {
        const int32_t* first = inputs_ + row * pairs_;
        Reg sums[ROWS][COLUMNS] = {};
        for (long i = 0; i < pairs_; i++, weights += W::BYTES) {
            for (int line = 0; line < W::BYTES; line += 64) __builtin_prefetch(weights + PREFETCH_DISTANCE + line);
            next.fetch();
            __m512bh w[COLUMNS];
#pragma GCC unroll 2
            for (int c = 0; c < COLUMNS; c++) w[c] = unpacker_.unpack(weights, 0, c);
#pragma GCC unroll 8
            for (int r = 0; r < ROWS; r++) {
                const __m512bh x = W::broadcast(first[r * pairs_ + i]);
#pragma GCC unroll 2
                for (int c = 0; c < COLUMNS; c++) sums[r][c] = W::add(sums[r][c], w[c], x);
            }
        }
        for (int r = 0; r < ROWS; r++)
            for (int c = 0; c < COLUMNS; c++) {
                const long output = panel * PANEL + c * REGISTER;
                Reg sum = sums[r][c];
                if constexpr (W::SCALES) sum = fma(sum, load_reg(linear_.scales + output), Reg{});
                finish(out_, row + r, output, sum);
            }
        return next;
    }

    const W unpacker_{};
    const Linear& linear_;
    Out<bf16> out_;
    long rows_, pairs_;
    const int32_t* inputs_;  // [rows, pairs]
};

}  // namespace bfloat16_dot
#endif
