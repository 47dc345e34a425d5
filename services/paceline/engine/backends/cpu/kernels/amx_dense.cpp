// Matmul on AMX tiles with bfloat16 weights, or per-output int8 weights that are converted to bfloat16 exactly.
//
// A step is 32 inputs, whose weights in a panel are two tiles side by side. TDPBF16PS sums a step's even and odd products
// separately, and adds both to the output. Steps are added in ascending order and a tile's rows are independent, so
// the result does not depend on the batch. Vector instructions round differently, so even one row uses tiles.
//
// Up to 16 rows are memory-bound: two panels are read as two streams, and their sums never leave the tiles. With more,
// all rows pass over a chunk of weights in the L1 cache, and several panels use a chunk of inputs in the L2 cache.
#ifdef PACELINE_AMX
#include <algorithm>

#include "amx.h"

namespace amx {
namespace {

constexpr long STEP_INPUTS = 32, STRIDE = 2 * ROW_BYTES;  // bytes per row of a panel's weights, and of its sums
constexpr long STEP_BYTES = TILE_ROWS * STRIDE;
constexpr long CHUNK_STEPS = 16;   // 32 KiB of weights, in an L1 cache of 48 KiB
constexpr long BLOCK_PASSES = 16;  // 512 KiB each of inputs and sums, in an L2 cache of 2 MiB

struct alignas(64) Line {
    uint8_t bytes[ROW_BYTES];
};

// Converts int8 [inputs][32] to bfloat16 [inputs / 2][32][2]. As float32, these integers have zero low halves.
INLINE void convert_int8(const uint8_t* from, long inputs, uint8_t* to) {
    for (long i = 0; i < inputs; i += 2, from += Int8Weights::BYTES, to += STRIDE)
        for (int c = 0; c < COLUMNS; c++) {
            const Words pairs = (Words)Int8Weights{}.unpack(from, 0, c) >> 16 | (Words)Int8Weights{}.unpack(from, 1, c);
            std::memcpy(to + c * sizeof pairs, &pairs, sizeof pairs);
        }
}

INLINE void zero_sums() { tilezero<SUMS_0>(), tilezero<SUMS_1>(), tilezero<SUMS_2>(), tilezero<SUMS_3>(); }

INLINE void load_sums(const float* first, const float* second) {
    tileloaddt1<SUMS_0>(first, STRIDE), tileloaddt1<SUMS_1>(first + TILE_OUTPUTS, STRIDE);
    tileloaddt1<SUMS_2>(second, STRIDE), tileloaddt1<SUMS_3>(second + TILE_OUTPUTS, STRIDE);
}

INLINE void store_sums(float* first, float* second) {
    tilestored<SUMS_0>(first, STRIDE), tilestored<SUMS_1>(first + TILE_OUTPUTS, STRIDE);
    tilestored<SUMS_2>(second, STRIDE), tilestored<SUMS_3>(second + TILE_OUTPUTS, STRIDE);
}

}  // namespace

// Fetches two streams into the L2 cache in small shares. A burst would fill the miss buffers and hold up the tile loads.
struct DenseMatmul::Prefetcher {
    const uint8_t *first, *second;
    long share_bytes, due_bytes = 0;

    __attribute__((always_inline)) void fetch() {
        for (due_bytes += share_bytes; due_bytes > 0; due_bytes -= CACHE_LINE, first += CACHE_LINE, second += CACHE_LINE)
            __builtin_prefetch(first, 0, 2), __builtin_prefetch(second, 0, 2);
    }
};

DenseMatmul::DenseMatmul(const bf16* x, const Linear& linear, const Out<bf16>& out, long rows, long k)
    : linear_(linear), out_(out), rows_(rows), k_(k), steps_(ceil_div(k, STEP_INPUTS)),
      input_bytes_(PANEL * (linear.scales ? 1 : sizeof(bf16))), passes_(ceil_div(rows, 2 * TILE_ROWS)),
      tile_rows_(rows <= TILE_ROWS ? rows : ceil_div(rows, 2 * passes_)),
      pass_rows_(rows <= TILE_ROWS ? rows : 2 * tile_rows_), tiles_(tile_rows_, ROW_BYTES) {
    const long input_lines = passes_ * steps_ * pass_rows_;
    const long sum_rows = 2 * pairs_per_task() * std::min(passes_, BLOCK_PASSES) * pass_rows_;
    Line* lines = thread_scratch<Line>(input_lines + sum_rows * STRIDE / ROW_BYTES);
    inputs_ = (uint8_t*)lines, sums_ = (float*)(lines + input_lines);
    for (long pass = 0; pass < passes_; pass++)
        for (long i = 0; i < k; i += STEP_INPUTS)
            for (long r = pass * pass_rows_; r < (pass + 1) * pass_rows_; r++, lines++) {
                if (r < rows && i + STEP_INPUTS <= k) {
                    std::memcpy(lines, x + r * k + i, ROW_BYTES);
                } else {
                    *lines = {};
                    if (r < rows) std::memcpy(lines, x + r * k + i, (k - i) * sizeof(bf16));
                }
            }
}

inline const uint8_t* DenseMatmul::packed(long panel, long step) const {
    return (const uint8_t*)linear_.weights + (panel * k_ + step * STEP_INPUTS) * input_bytes_;
}

// Returns a whole step of bfloat16 weights, in place or in `buffer`. Callers ask one step ahead, because a tile load
// has to wait until earlier stores to its memory have reached the cache.
inline __attribute__((always_inline)) const uint8_t* DenseMatmul::tile_weights(long panel, long step, uint8_t* buffer) const {
    const long inputs = std::min(STEP_INPUTS, k_ - step * STEP_INPUTS);
    const uint8_t* weights = packed(panel, step);
    if (inputs == STEP_INPUTS && !linear_.scales) return weights;
    if (inputs < STEP_INPUTS) std::memset(buffer, 0, STEP_BYTES);
    if (linear_.scales)
        convert_int8(weights, inputs, buffer);
    else
        std::memcpy(buffer, weights, inputs * input_bytes_);
    return buffer;
}

void DenseMatmul::panels(const PanelPair* pairs, long count) const {
    if (rows_ <= TILE_ROWS) return stream(pairs[0]);
    const long passes = ceil_div(passes_, ceil_div(passes_, BLOCK_PASSES));
    for (long pass = 0; pass < passes_; pass += passes) row_block(pairs, count, pass, std::min(passes, passes_ - pass));
}

// One tile of rows times two panels.
void DenseMatmul::stream(PanelPair pair) const {
    alignas(64) uint8_t buffers[2][2][STEP_BYTES];
    Prefetcher next{packed(pair.first, 0) + PREFETCH_BYTES, packed(pair.second, 0) + PREFETCH_BYTES, STEP_INPUTS * input_bytes_ / 4};
    const uint8_t* first = tile_weights(pair.first, 0, buffers[0][0]);
    const uint8_t* second = tile_weights(pair.second, 0, buffers[1][0]);
    zero_sums();
    for (long step = 0; step < steps_; step++) {
        tileloadd<INPUTS_0>(inputs_ + step * rows_ * ROW_BYTES, ROW_BYTES);
        tileloaddt1<WEIGHTS_0>(first, STRIDE), tdpbf16ps<SUMS_0, INPUTS_0, WEIGHTS_0>(), next.fetch();
        tileloaddt1<WEIGHTS_1>(first + ROW_BYTES, STRIDE), tdpbf16ps<SUMS_1, INPUTS_0, WEIGHTS_1>(), next.fetch();
        if (step + 1 < steps_) first = tile_weights(pair.first, step + 1, buffers[0][(step + 1) % 2]);
        tileloaddt1<WEIGHTS_0>(second, STRIDE), tdpbf16ps<SUMS_2, INPUTS_0, WEIGHTS_0>(), next.fetch();
        tileloaddt1<WEIGHTS_1>(second + ROW_BYTES, STRIDE), tdpbf16ps<SUMS_3, INPUTS_0, WEIGHTS_1>(), next.fetch();
        if (step + 1 < steps_) second = tile_weights(pair.second, step + 1, buffers[1][(step + 1) % 2]);
    }
    store_sums(sums_, sums_ + rows_ * PANEL);
    write_out(pair.first, 0, rows_, sums_);
    if (pair.second != pair.first) write_out(pair.second, 0, rows_, sums_ + rows_ * PANEL);
}

void DenseMatmul::row_block(const PanelPair* pairs, long count, long first_pass, long passes) const {
    const long rows = passes * pass_rows_, chunk_steps = ceil_div(steps_, ceil_div(steps_, CHUNK_STEPS));
    for (long step = 0; step < steps_; step += chunk_steps) {
        const long steps = std::min(chunk_steps, steps_ - step);
        const bool is_last = step + steps == steps_;
        for (long p = 0; p < count; p++) {
            // What follows is the next pair, the next chunk, or the next task, which starts where this pair ends.
            const PanelPair ahead = pairs[p + 1 < count ? p + 1 : is_last ? p : 0];
            const long ahead_step = p + 1 < count ? step : step + steps, fetches = 2 * passes * steps * 2;
            Prefetcher next{packed(ahead.first, ahead_step), packed(ahead.second, ahead_step),
                            ceil_div(chunk_steps * STEP_INPUTS * input_bytes_, fetches)};
            for (long side = 0; side < (pairs[p].second == pairs[p].first ? 1 : 2); side++) {
                const long panel = side ? pairs[p].second : pairs[p].first;
                float* sums = sums_ + (2 * p + side) * rows * PANEL;
                add_chunk(panel, step, steps, first_pass, passes, sums, next);
                if (is_last) write_out(panel, first_pass * pass_rows_, rows, sums);
            }
        }
    }
}

// Each pass multiplies two tiles of rows by one panel, so that every loaded tile is used twice.
void DenseMatmul::add_chunk(long panel, long first_step, long steps, long first_pass, long passes, float* sums,
                            Prefetcher& prefetcher) const {
    alignas(64) uint8_t buffers[CHUNK_STEPS][STEP_BYTES];
    const uint8_t* weights[CHUNK_STEPS] = {tile_weights(panel, first_step, buffers[0])};
    const long tile_bytes = tile_rows_ * ROW_BYTES;
    Prefetcher next = prefetcher;  // a copy stays in registers across the memory clobbers
    for (long pass = 0; pass < passes; pass++, sums += pass_rows_ * PANEL) {
        const uint8_t* x = inputs_ + ((first_pass + pass) * steps_ + first_step) * 2 * tile_bytes;
        first_step ? load_sums(sums, sums + tile_rows_ * PANEL) : zero_sums();
        for (long s = 0; s < steps; s++, x += 2 * tile_bytes) {
            if (pass == 0 && s + 1 < steps) weights[s + 1] = tile_weights(panel, first_step + s + 1, buffers[s + 1]);
            tileloaddt1<INPUTS_0>(x, ROW_BYTES);
            tileloadd<WEIGHTS_0>(weights[s], STRIDE), tdpbf16ps<SUMS_0, INPUTS_0, WEIGHTS_0>();
            tileloadd<WEIGHTS_1>(weights[s] + ROW_BYTES, STRIDE), tdpbf16ps<SUMS_1, INPUTS_0, WEIGHTS_1>(), next.fetch();
            tileloaddt1<INPUTS_1>(x + tile_bytes, ROW_BYTES);
            tdpbf16ps<SUMS_2, INPUTS_1, WEIGHTS_0>(), tdpbf16ps<SUMS_3, INPUTS_1, WEIGHTS_1>(), next.fetch();
        }
        store_sums(sums, sums + tile_rows_ * PANEL);
    }
    prefetcher = next;
}

void DenseMatmul::write_out(long panel, long first_row, long rows, const float* sums) const {
    finish_panel(out_, panel, first_row, std::min(rows, rows_ - first_row), sums, linear_.scales);
}

}  // namespace amx

// Must succeed before any matmul. Returns 0 or an errno.
extern "C" int paceline_amx_request_permission() { return amx::request_permission(); }
#endif
