// Matmuls on AMX tiles, for bfloat16 activations and at least one row.
#pragma once

#include "amx_tiles.h"
#include "epilogue.h"
#include "weights.h"

namespace amx {

constexpr long PREFETCH_BYTES = 4096;  // how far ahead a stream of weights is fetched

// For bfloat16 and per-output int8 weights; see amx_dense.cpp. Every thread arranges all input rows for itself.
class DenseMatmul {
  public:
    static constexpr long MAX_PAIRS = 4;

    DenseMatmul(const bf16* x, const Linear& linear, const Out<bf16>& out, long rows, long k);

    // With many rows, several pairs share each read of the inputs.
    long pairs_per_task() const { return passes_ > 1 ? MAX_PAIRS : 1; }
    void panels(const PanelPair* pairs, long count) const;

  private:
    struct Prefetcher;

    const uint8_t* packed(long panel, long step) const;
    const uint8_t* tile_weights(long panel, long step, uint8_t* buffer) const;
    void stream(PanelPair pair) const;
    void row_block(const PanelPair* pairs, long count, long first_pass, long passes) const;
    void add_chunk(long panel, long first_step, long steps, long first_pass, long passes, float* sums, Prefetcher& next) const;
    void write_out(long panel, long first_row, long rows, const float* sums) const;

    const Linear& linear_;
    Out<bf16> out_;
    long rows_, k_, steps_;
    long input_bytes_;                     // of one input's weights in a panel
    long passes_, tile_rows_, pass_rows_;  // a pass over the weights takes one or two tiles of rows
    uint8_t* inputs_;                      // [passes][steps][pass_rows][ROW_BYTES], padded with zeros
    float* sums_;                          // [panels of a task][rows of a block][PANEL]
    ConfiguredTiles tiles_;
};

// For block-quantised weights; see amx_blocks.cpp. The team constructs it together, as it does quantised::Matmul.
class BlockMatmul {
  public:
    struct Kernel;

    // Whether the self-test found tiles faster than the vector kernel, whose results are the same.
    static bool is_faster(const Linear& linear, long rows);

    BlockMatmul(const bf16* x, const Linear& linear, const Out<bf16>& out, long rows, long k, Barrier& team);

    // Computes two panels, or one if the numbers are equal.
    void panels(long first, long second) const;

  private:
    const Kernel& kernel_;
    const uint8_t* weights_;
    Out<bf16> out_;
    long rows_, k_, row_tiles_, tile_rows_;
    const void* inputs_;
    ConfiguredTiles tiles_;
};

}  // namespace amx
