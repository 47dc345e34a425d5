// A scalar model of kernels/amx_instructions.h, after Intel's instruction reference. It aborts where a processor would
// fault, and accesses exactly the same memory. Each thread has its own tiles; permission belongs to the process.
#pragma once
#define PACELINE_AMX_MODEL

#include <cmath>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>

namespace amx {
namespace model {

inline bool permitted;
inline thread_local uint8_t config[64], data[8][16][64];

inline void require(bool condition, const char* fault) {
    if (!condition) std::fprintf(stderr, "AMX fault: %s\n", fault), std::abort();
}

inline int rows(int tile) { return config[48 + tile]; }
inline int row_bytes(int tile) { return config[16 + 2 * tile] | config[17 + 2 * tile] << 8; }

inline void require_usable(int tile) {
    require(permitted, "no permission");
    require(config[0] && tile < 8 && rows(tile), "tile not configured");
    require(row_bytes(tile) % 4 == 0, "row is not whole words");
}

// Replaces each sum of tile c by add(sum, its row of a, its column of b, bytes in that row).
template <class Sum, class Add> void multiply(int c, int a, int b, Add add) {
    require_usable(c), require_usable(a), require_usable(b);
    require(c != a && c != b && a != b, "repeated tile");
    require(rows(c) == rows(a) && row_bytes(c) == row_bytes(b) && row_bytes(a) == 4 * rows(b), "shapes do not match");
    auto& tiles = data;
    const int height = rows(c), width = row_bytes(c), depth = rows(b);
    for (int n = 0; n < width; n += 4) {
        uint8_t column[64];
        for (int k = 0; k < depth; k++) std::memcpy(column + 4 * k, tiles[b][k] + n, 4);
        for (int m = 0; m < height; m++) {
            Sum sum;
            std::memcpy(&sum, tiles[c][m] + n, 4);
            sum = add(sum, tiles[a][m], column, 4 * depth);
            std::memcpy(tiles[c][m] + n, &sum, 4);
        }
    }
}

inline float flushed(float x) { return std::fabs(x) < 0x1p-126f ? std::copysign(0.0f, x) : x; }

inline float bfloat16(const uint8_t* at) {
    const uint32_t bits = uint32_t(at[0]) << 16 | uint32_t(at[1]) << 24;
    float x;
    std::memcpy(&x, &bits, 4);
    return flushed(x);
}

inline float add_bfloat16(float sum, const uint8_t* a, const uint8_t* b, int bytes) {
    float even = 0, odd = 0;
    for (int i = 0; i < bytes; i += 4) {
        even = flushed(std::fma(bfloat16(a + i), bfloat16(b + i), even));
        odd = flushed(std::fma(bfloat16(a + i + 2), bfloat16(b + i + 2), odd));
    }
    return flushed(flushed(sum) + flushed(even + odd));
}

inline uint32_t add_bytes(uint32_t sum, const uint8_t* a, const uint8_t* b, int bytes) {
    for (int i = 0; i < bytes; i++) sum += int8_t(a[i]) * b[i];
    return sum;
}

}  // namespace model

inline int request_permission() { return model::permitted = true, 0; }

// Tests call these two in the role of another library on the same thread.
extern "C" __attribute__((used)) inline void sttilecfg(void* to) { std::memcpy(to, model::config, 64); }

extern "C" __attribute__((used)) inline void ldtilecfg(const void* from) {
    using namespace model;
    std::memcpy(config, from, 64);
    std::memset(data, 0, sizeof data);
    if (config[0] == 0) std::memset(config, 0, 64);
    require(config[0] <= 1, "unknown palette");
    for (int i = 1; i < 16; i++) require(config[i] == 0, "start row or reserved byte set");
    for (int tile = 0; tile < 16; tile++) {
        require(rows(tile) <= (tile < 8 ? 16 : 0) && row_bytes(tile) <= 64, "tile too large");
        require((rows(tile) == 0) == (row_bytes(tile) == 0), "tile empty in one dimension");
    }
}

template <int TILE> void tilezero() {
    model::require_usable(TILE);
    std::memset(model::data[TILE], 0, sizeof model::data[TILE]);
}

template <int TILE> void tileloadd(const void* at, long stride) {
    tilezero<TILE>();
    for (int r = 0; r < model::rows(TILE); r++) std::memcpy(model::data[TILE][r], (const char*)at + r * stride, model::row_bytes(TILE));
}

template <int TILE> void tileloaddt1(const void* at, long stride) { tileloadd<TILE>(at, stride); }

template <int TILE> void tilestored(void* at, long stride) {
    model::require_usable(TILE);
    for (int r = 0; r < model::rows(TILE); r++) std::memcpy((char*)at + r * stride, model::data[TILE][r], model::row_bytes(TILE));
}

template <int C, int A, int B> void tdpbf16ps() { model::multiply<float>(C, A, B, model::add_bfloat16); }
template <int C, int A, int B> void tdpbsud() { model::multiply<uint32_t>(C, A, B, model::add_bytes); }

}  // namespace amx
