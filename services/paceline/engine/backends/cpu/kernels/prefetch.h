// Software prefetching of what the hardware cannot predict.
//
// Streaming the weights evicts everything else, so each small operand (scales, norm weights, an output line that
// another core wrote last) is a cache miss during which no weights are read. In a small model these add up.
#pragma once

#include <cstdint>

constexpr long CACHE_LINE = 64;

// Prefetches into the L2 cache, where the data survives the next matmul.
inline void prefetch(const void* begin, long bytes) {
    for (long offset = 0; offset < bytes; offset += CACHE_LINE) __builtin_prefetch((const uint8_t*)begin + offset, 0, 2);
}

// With ownership, so that the store does not hold up the atomic operation that claims the next task.
inline void prefetch_for_write(const void* begin, long bytes) {
    for (long offset = 0; offset < bytes; offset += CACHE_LINE) {
#if defined(__x86_64__)
        asm volatile("prefetchw (%0)" : : "r"((const uint8_t*)begin + offset));  // x86-64-v3 does not imply the builtin
#else
        __builtin_prefetch((const uint8_t*)begin + offset, 1);
#endif
    }
}

// The two streams of weights with which a thread starts its next matmul. It reads them while it waits at a barrier.
struct Lookahead {
    static constexpr long STEP_BYTES = 1024, MAX_BYTES = 96 * 1024;  // per stream; both fit any L2 cache

    const uint8_t *first = nullptr, *second = nullptr;
    long remaining_bytes = 0;

    bool step() {
        if (remaining_bytes <= 0) return false;
        prefetch(first, STEP_BYTES);
        prefetch(second, STEP_BYTES);
        first += STEP_BYTES, second += STEP_BYTES, remaining_bytes -= STEP_BYTES;
        return true;
    }
};
