// The roles and shapes of the eight AMX tiles.
#pragma once

#include <cstdint>

#ifndef PACELINE_AMX_MODEL
#include "amx_instructions.h"
#endif

namespace amx {

constexpr long TILE_ROWS = 16, ROW_BYTES = 64, TILE_OUTPUTS = 16;

enum Tile { SUMS_0, SUMS_1, SUMS_2, SUMS_3, INPUTS_0, INPUTS_1, WEIGHTS_0, WEIGHTS_1, TILES };

constexpr long ceil_div(long a, long b) { return (a + b - 1) / b; }

// Configures this thread's tiles for the object's lifetime.
//
// Torch uses tiles on the same threads, and may assume that its last configuration is still loaded, so that one is
// restored. If there was none, restoring it releases the tiles.
class ConfiguredTiles {
  public:
    ConfiguredTiles(long rows, long input_bytes) {
        Config config{};
        config.palette = 1;
        for (int tile = 0; tile < TILES; tile++) {
            config.row_bytes[tile] = tile == INPUTS_0 || tile == INPUTS_1 ? input_bytes : ROW_BYTES;
            config.rows[tile] = tile >= WEIGHTS_0 ? input_bytes / 4 : rows;
        }
        sttilecfg(&before_);
        ldtilecfg(&config);
    }
    ConfiguredTiles(const ConfiguredTiles&) = delete;
    ~ConfiguredTiles() { ldtilecfg(&before_); }

  private:
    struct alignas(64) Config {
        uint8_t palette, start_row, reserved[14];
        uint16_t row_bytes[16];
        uint8_t rows[16];
    };
    static_assert(sizeof(Config) == 64);

    Config before_;
};

}  // namespace amx
