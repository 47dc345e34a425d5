// The arithmetic of attention over one block of 64 KV positions: scores, softmax, and the weighted sum of values.
#pragma once

#include "kv_pages.h"
#include "prefetch.h"
#include "scratch.h"

namespace {

constexpr long PAGES = 4;  // per block
constexpr long BLOCK = PAGE * PAGES;
constexpr int QUERIES = REGISTER >= 8 ? 6 : 4;  // per register tile
constexpr int FEW_QUERIES = REGISTER == 8 ? 3 : 2;      // with this few queries, a tile can be twice as wide
constexpr long WIDEN_ONCE_QUERIES = 48;  // from here on, converting a block to float once beats doing so in each pass

// Calls `call` with min(count, QUERIES) as a compile-time constant.
template <int NUMBER = QUERIES, class Call> INLINE void with_query_count(long count, Call call) {
    if constexpr (NUMBER > 1)
        if (count < NUMBER) return with_query_count<NUMBER - 1>(count, call);
    call(std::integral_constant<int, NUMBER>{});
}

// Pointers to one head's K and V in the pages of a block.
template <class T> struct Block {
    const T *keys[PAGES], *values[PAGES];
};

// Pages are scattered, so the hardware cannot prefetch them. Each pass over a block prefetches an equal share of the next
// one: if the first pass fetched it all, that pass would wait for memory and the others would leave it idle.
struct Share {
    long pass, passes;

    // Where to start, for a loop that begins at `offset` in a page of `bytes`.
    long begin(long bytes, long offset = 0) const { return (pass * bytes + offset) / passes; }
    long stride(long bytes) const { return (bytes + passes - 1) / passes; }
};

// Splits `count` queries into passes of nearly equal size, and calls call(their number, the first, its share) for each.
template <class Call> INLINE void for_each_pass(long count, Call call) {
    const long passes = (count + QUERIES - 1) / QUERIES, least = count / passes, larger = count % passes;
    for (long pass = 0; pass < passes; pass++)
        with_query_count(least + (pass < larger),
                         [&](auto number) { call(number, pass * least + std::min(pass, larger), Share{pass, passes}); });
}

INLINE void fetch(const void* page, long offset) { __builtin_prefetch((const uint8_t*)page + offset); }

// Two registers of bfloat16 values convert fastest into their even and their odd dimensions, so the sums keep that
// order until the end. This returns how many leading dimensions have it.
template <class T> long split_dims(long dim) { return std::is_same_v<T, bf16> ? dim - dim % (2 * REGISTER) : 0; }

// Restores the natural order of a query's sums.
INLINE void interleave(float* sums, long dims) {
    for (float* pair = sums; pair < sums + dims; pair += 2 * REGISTER) {
        const Reg even = load_reg(pair), odd = load_reg(pair + REGISTER);
        for (int i = 0; i < REGISTER; i++) pair[2 * i] = even[i], pair[2 * i + 1] = odd[i];
    }
}

// Returns one of COLUMNS registers of a position's values, in the order of the sums.
template <int COLUMNS, class T> INLINE Reg load_values(const T* values, int column) {
    if constexpr (std::is_same_v<T, bf16> && COLUMNS > 1)
        return Bfloat16Weights{}.unpack((const uint8_t*)values, column % 2, column / 2);
    return load_reg(values + column * REGISTER);
}

// Computes scores [COUNT][BLOCK] of COUNT queries against a block of keys, for as many pages at once as fit in registers.
template <class T, int COUNT, bool PREFETCH>
__attribute__((noinline))  // inlined into the loop over passes, this and accumulate_values are slower
void score(const typename Keys<T>::Element* const* queries, const Block<T>& block, const Block<T>& next, Share share,
           long dim, float* scores) {
    constexpr int PAGES_PER_TILE = REGISTER == 16 ? PAGES : COUNT <= FEW_QUERIES ? 2 : 1;
    constexpr int COLUMNS = PAGES_PER_TILE * REGISTERS;
    const Keys<T> unpacker{};
    const long first_byte = share.begin(dim * PAGE * sizeof(T)), byte_stride = share.stride(CACHE_LINE);
    for (long page = 0; page < PAGES; page += PAGES_PER_TILE) {
        Reg sums[COUNT][COLUMNS];
#pragma GCC unroll 6
        for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
            for (int c = 0; c < COLUMNS; c++) sums[q][c] = Reg{};
        for (long d = 0, ahead = first_byte; d < dim; d += UNIT<T>, ahead += byte_stride) {
#pragma GCC unroll 4
            for (int p = 0; p < PAGES_PER_TILE; p++)
                if (PREFETCH) fetch(next.keys[page + p], ahead);
#pragma GCC unroll 2
            for (int s = 0; s < Keys<T>::STEPS; s++) {
                typename Keys<T>::Weight w[COLUMNS];
#pragma GCC unroll 8
                for (int c = 0; c < COLUMNS; c++)
                    w[c] = unpacker.unpack((const uint8_t*)(block.keys[page + c / REGISTERS] + d * PAGE), s, c % REGISTERS);
#pragma GCC unroll 6
                for (int q = 0; q < COUNT; q++) {
                    const auto x = Keys<T>::broadcast(queries[q][d / Keys<T>::INPUTS + s]);
#pragma GCC unroll 8
                    for (int c = 0; c < COLUMNS; c++) sums[q][c] = Keys<T>::add(sums[q][c], w[c], x);
                }
            }
        }
#pragma GCC unroll 6
        for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
            for (int c = 0; c < COLUMNS; c++) store_reg(scores + q * BLOCK + page * PAGE + c * REGISTER, sums[q][c]);
    }
}

// sums[q] = sums[q] · rescale[q] + Σ weights[q][i] · values[i] over positions [begin, end), for COUNT queries that share
// that span, and for COLUMNS registers of dimensions starting at `from`.
template <int COUNT, int COLUMNS, bool PREFETCH, class T>
__attribute__((noinline))
void accumulate_values(float* sums, long stride, const float* rescale, const float* weights, const Block<T>& block,
                       const Block<T>& next, Share share, long begin, long end, long dim, long from) {
    constexpr long BYTES = COLUMNS * REGISTER * sizeof(T);  // of a position
    const long first_byte = share.begin(dim * PAGE * sizeof(T), from * PAGE * sizeof(T)), byte_stride = share.stride(BYTES);
    Reg s[COUNT][COLUMNS];
#pragma GCC unroll 6
    for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
        for (int c = 0; c < COLUMNS; c++)
            s[q][c] = load_reg(sums + q * stride + from + c * REGISTER) * broadcast(rescale[q]);
    for (long at = begin, page = begin / PAGE; at < end; page++) {
        const long offset = (at - page * PAGE) * dim + from, page_end = std::min(end, (page + 1) * PAGE);
        const T* value = block.values[page] + offset;
        const uint8_t* ahead = (const uint8_t*)next.values[page] + first_byte;
        do {
#pragma GCC unroll 8
            for (long line = 0; line < BYTES; line += CACHE_LINE)
                if (PREFETCH) fetch(ahead, line);
            Reg x[COLUMNS];
#pragma GCC unroll 8
            for (int c = 0; c < COLUMNS; c++) x[c] = load_values<COLUMNS>(value, c);
#pragma GCC unroll 6
            for (int q = 0; q < COUNT; q++) {
                const Reg weight = broadcast(weights[q * BLOCK + at]);
#pragma GCC unroll 8
                for (int c = 0; c < COLUMNS; c++) s[q][c] = fma(weight, x[c], s[q][c]);
            }
            value += dim, ahead += byte_stride;
        } while (++at < page_end);
    }
#pragma GCC unroll 6
    for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
        for (int c = 0; c < COLUMNS; c++) store_reg(sums + q * stride + from + c * REGISTER, s[q][c]);
}

// The same over all dimensions.
template <class T, int COUNT, bool PREFETCH>
INLINE void accumulate_all_values(float* sums, long stride, const float* rescale, const float* weights, const Block<T>& block,
                           const Block<T>& next, Share share, long begin, long end, long dim) {
    constexpr int TILE_COLUMNS = REGISTER == 8 && COUNT > FEW_QUERIES ? 2 : 4;  // so that all accumulators fit
    long from = 0;
    const auto take = [&](auto columns) {
        constexpr int COLUMNS = decltype(columns)::value;
        for (; dim - from >= COLUMNS * REGISTER; from += COLUMNS * REGISTER)
            accumulate_values<COUNT, COLUMNS, PREFETCH>(sums, stride, rescale, weights, block, next, share, begin, end, dim, from);
    };
    take(std::integral_constant<int, TILE_COLUMNS>{});
    take(std::integral_constant<int, 2>{});
    take(std::integral_constant<int, 1>{});
    for (; from < dim; from++)
        for (int q = 0; q < COUNT; q++) {
            float& sum = sums[q * stride + from] *= rescale[q];
            for (long at = begin; at < end; at++)
                sum = std::fma(weights[q * BLOCK + at], to_float(block.values[at / PAGE][at % PAGE * dim + from]), sum);
        }
}

// Room for one block's keys or values as floats. They take turns, so that they stay in the L1 cache.
Block<float> float_block(long dim) {
    float* numbers = aligned_floats<Block<float>>(BLOCK * dim);
    Block<float> out;
    for (long p = 0; p < PAGES; p++) out.keys[p] = out.values[p] = numbers + p * PAGE * dim;
    return out;
}

// These conversions are exact, so a row's result does not depend on whether its tile is large enough to use them.
[[maybe_unused]] Block<float> widen_keys(const Block<bf16>& block, const Block<bf16>& next, long dim) {
    const Block<float> out = float_block(dim);
    for (long p = 0; p < PAGES; p++)
        for (long d = 0; d < dim; d += 2) {
            __builtin_prefetch(next.keys[p] + d * PAGE, 0, 2);
            for (int s = 0; s < 2; s++)
                for (int c = 0; c < REGISTERS; c++)
                    store_reg((float*)out.keys[p] + (d + s) * PAGE + c * REGISTER,
                              Bfloat16Weights{}.unpack((const uint8_t*)(block.keys[p] + d * PAGE), s, c));
        }
    return out;
}

Block<float> widen_values(const Block<bf16>& block, const Block<bf16>& next, long dim) {
    const Block<float> out = float_block(dim);
    for (long p = 0; p < PAGES; p++)
        for (long row = 0; row < PAGE * dim; row += dim) {
            const bf16 *values = block.values[p] + row, *ahead = next.values[p] + row;
            float* wide = (float*)out.values[p] + row;
            long d = 0;
            for (; d < split_dims<bf16>(dim); d += 2 * REGISTER) {
                __builtin_prefetch(ahead + d, 0, 2);
                for (int c = 0; c < 2; c++) store_reg(wide + d + c * REGISTER, load_values<2>(values + d, c));
            }
            for (; d < dim; d++) wide[d] = to_float(values[d]);
        }
    return out;
}

// One online softmax step for `count` queries that share the span [begin, end): turns their scores into weights, and
// sets the factors that rescale their earlier sums. In two short loops, the latencies of several queries overlap.
template <bool UNMASKED>
void softmax_step(const Layer& l, long count, long begin, long end, float* scores, float* max_scores, float* totals,
                  float* rescale) {
    const float softcap = l.softcap, scaling = softcap != 0 ? 1.0f : float(l.scaling);
    if (softcap != 0)
        for (long i = 0; i < count * BLOCK; i++) scores[i] = std::tanh(scores[i] * float(l.scaling) / softcap) * softcap;
    const auto masked = [&](long p, Vector x, float other) {
        return UNMASKED ? x : mask_lanes(begin - p * PAGE, end - p * PAGE, x, other);
    };
    for (long q = 0; q < count; q++) {
        Vector peak = vector(-INFINITY);
        for (long p = 0; p < PAGES; p++) {
            const Vector scaled = masked(p, load(scores + q * BLOCK + p * PAGE) * vector(scaling), -INFINITY);
            FOR_EACH_REGISTER store_reg(scores + q * BLOCK + p * PAGE + i * REGISTER, scaled.part[i]);
            peak = max_lanes(peak, scaled);
        }
        rescale[q] = max_scores[q];  // until the second loop
        max_scores[q] = std::max(max_scores[q], reduce_max(peak));
    }
    for (long q = 0; q < count; q++) {
        const float before = rescale[q], top = max_scores[q];
        Vector s[PAGES];
#pragma GCC unroll 4
        for (long p = 0; p < PAGES; p++) {
            s[p] = masked(p, exp_or_zero(load(scores + q * BLOCK + p * PAGE) - vector(top)), 0.0f);
            FOR_EACH_REGISTER store_reg(scores + q * BLOCK + p * PAGE + i * REGISTER, s[p].part[i]);
        }
        rescale[q] = before == top ? 1.0f : before == -INFINITY ? 0.0f : exp(broadcast(before - top))[0];
        totals[q] = totals[q] * rescale[q] + sum((s[0] + s[1]) + (s[2] + s[3]));
    }
}

}  // namespace
