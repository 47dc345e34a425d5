// Paged attention over a ragged batch.
//
// Each row visits its KV positions in ascending, aligned blocks of 64 with online softmax (Milakov and Gimelshein,
// arXiv 1805.02867), accumulating in float32. The blocks and the order within them depend only on the row's own span,
// which makes the kernel batch-invariant. A tile's rows and query heads share their loads of K and V and nothing else.
//
// A page holds 16 positions. For each head, K is laid out like the weights of 16 outputs (weights.h), so positions are
// vector lanes. V, [16][dim], follows directly, because the two are read together and scattered reads are slow.
#include <algorithm>
#include <vector>

#include "kernels.h"
#include "weights.h"

namespace {

constexpr long PAGE = 16;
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

// The weight format in which keys of type T are stored.
template <class T> struct KeysOf {
    using Type = FloatWeights;
};
template <> struct KeysOf<bf16> {
#ifdef PACELINE_DOTS
    using Type = Bfloat16Dots;
#else
    using Type = Bfloat16Weights;
#endif
};
template <class T> using Keys = typename KeysOf<T>::Type;
template <class T> constexpr long UNIT = Keys<T>::STEPS * Keys<T>::INPUTS;  // contiguous values per position

// Rotary embedding of one head as transformers does it: x · cos + (-x₂, x₁) · sin.
template <class T> void rotate(const T* x, const T* cos, const T* sin, long dim, T* out) {
    const long half = dim / 2;
    for (long i = 0; i < half; i += LANES) {
        const long count = half - i;
        const Vector a = load(x + i, count), b = load(x + half + i, count);
        const Vector ac = rounded<T>(a * load(cos + i, count)), bs = rounded<T>(b * load(sin + i, count));
        const Vector bc = rounded<T>(b * load(cos + half + i, count)), as = rounded<T>(a * load(sin + half + i, count));
        store(out + i, count, ac - bs);
        store(out + half + i, count, bc + as);
    }
}

constexpr long MAX_HEAD_DIM = 1024;

// Applies the optional RMSNorm and then RoPE to one query or key head.
template <class T>
void norm_and_rotate(const Layer& l, const T* head, const Norm& norm, const Inputs& in, long row, T* out) {
    T normed[MAX_HEAD_DIM];
    if (norm.weight) {
        norm_row(head, norm, l.key_dim, normed);
        head = normed;
    }
    const long dim = l.key_dim - l.unrotated_dims;
    rotate(head, (const T*)in.cos + row * dim, (const T*)in.sin + row * dim, dim, out);
    std::copy(head + dim, head + l.key_dim, out + dim);
}

template <class T> T* keys_of(const Layer& l, long page, long head) {
    return (T*)l.pages + page * l.page_stride + head * PAGE * (l.key_dim + l.value_dim);
}
template <class T> T* values_of(const Layer& l, long page, long head) {
    return keys_of<T>(l, page, head) + PAGE * l.key_dim;
}

// Pointers to one head's K and V in the pages of a block.
template <class T> struct Block {
    const T *keys[PAGES], *values[PAGES];
};

// Writes a row's K and V for one KV head, and rotates the queries of that head's group.
template <class T> void write_row(const Layer& l, const Inputs& in, long row, long page, long offset, long h) {
    T rotated_key[MAX_HEAD_DIM];
    const T* key = (const T*)in.key + row * in.key_row + h * in.key_head;
    if (in.cos) {
        norm_and_rotate(l, key, l.key_norm, in, row, rotated_key);
        key = rotated_key;
    }
    T* keys = keys_of<T>(l, page, h) + offset * UNIT<T>;
    for (long d = 0; d < l.key_dim; d += UNIT<T>) std::memcpy(keys + d * PAGE, key + d, UNIT<T> * sizeof(T));
    const T* value = (const T*)in.value + row * in.value_row + h * in.value_head;
    std::memcpy(values_of<T>(l, page, h) + offset * l.value_dim, value, l.value_dim * sizeof(T));
    const long groups = l.heads / l.kv_heads;
    for (long q = h * groups; in.rotated && q < (h + 1) * groups; q++)
        norm_and_rotate(l, (const T*)in.query + row * in.query_row + q * in.query_head, l.query_norm, in, row,
             (T*)in.rotated + (row * l.heads + q) * l.key_dim);
}

template <class T> void write_tile(const Layer& l, const Step& s, const Inputs& in, const int64_t* tile, long head) {
    for (long r = 0; r < tile[1]; r++) {
        const long position = tile[2] + r;
        write_row<T>(l, in, tile[0] + r, s.pages[tile[3] + position / PAGE], position % PAGE, head);
    }
}

// Exchanges one head's K and V between two positions of a session.
template <class T> void swap_positions(const Layer& l, const int64_t* pages, long a, long b, long head) {
    T* keys_a = keys_of<T>(l, pages[a / PAGE], head) + a % PAGE * UNIT<T>;
    T* keys_b = keys_of<T>(l, pages[b / PAGE], head) + b % PAGE * UNIT<T>;
    for (long d = 0; d < l.key_dim * PAGE; d += UNIT<T> * PAGE) std::swap_ranges(keys_a + d, keys_a + d + UNIT<T>, keys_b + d);
    T* values_a = values_of<T>(l, pages[a / PAGE], head) + a % PAGE * l.value_dim;
    std::swap_ranges(values_a, values_a + l.value_dim, values_of<T>(l, pages[b / PAGE], head) + b % PAGE * l.value_dim);
}

// Overlaps the cache misses at the start of a decode tile: its rows, which other threads computed, the page that it
// writes, and the first block that it reads.
template <class T> void prefetch_tile(const Layer& l, const Step& s, const Inputs& in, const int64_t* tile, long head) {
    const long groups = l.heads / l.kv_heads, page_bytes = PAGE * (l.key_dim + l.value_dim) * sizeof(T);
    for (long row = tile[0]; row < tile[0] + tile[1]; row++) {
        prefetch((const T*)in.key + row * in.key_row + head * in.key_head, l.key_dim * sizeof(T));
        prefetch((const T*)in.value + row * in.value_row + head * in.value_head, l.value_dim * sizeof(T));
        for (long q = head * groups; q < (head + 1) * groups; q++) {
            prefetch((const T*)in.query + row * in.query_row + q * in.query_head, l.key_dim * sizeof(T));
            prefetch_for_write((T*)in.out + (row * l.heads + q) * l.value_dim, l.value_dim * sizeof(T));
            if (in.rotated) prefetch_for_write((T*)in.rotated + (row * l.heads + q) * l.key_dim, l.key_dim * sizeof(T));
        }
    }
    const int64_t* pages = s.pages + tile[3];
    prefetch_for_write(keys_of<T>(l, pages[tile[2] / PAGE], head), page_bytes);
    if (l.window) return;
    for (long page = 0; page < std::min(PAGES, tile[2] / PAGE); page++)
        prefetch(keys_of<T>(l, pages[page], head), page_bytes);
}

// If every session has one tile, no tile reads what another writes, so no barrier is needed after the writes.
bool one_tile_per_session(const Step& s) {
    for (long t = 1; t < s.count; t++)
        if (s.tiles[4 * t + 3] == s.tiles[4 * t - 1]) return false;
    return true;
}

// Pages are scattered, so the hardware cannot prefetch them. The two functions below prefetch one cache line of the
// next block for each line that they read.
template <class T> INLINE void fetch(const T* line) { __builtin_prefetch(line); }

// Computes scores [COUNT][BLOCK] of COUNT queries against a block of keys, for as many pages at once as fit in registers.
template <class T, int COUNT, bool PREFETCH>
void score(const typename Keys<T>::Element* const* queries, const Block<T>& block, const Block<T>& next, long dim,
           float* scores) {
    constexpr int PAGES_PER_TILE = REGISTER == 16 ? PAGES : COUNT <= FEW_QUERIES ? 2 : 1;
    constexpr int COLUMNS = PAGES_PER_TILE * REGISTERS;
    const Keys<T> unpacker{};
    for (long page = 0; page < PAGES; page += PAGES_PER_TILE) {
        Reg sums[COUNT][COLUMNS];
#pragma GCC unroll 6
        for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
            for (int c = 0; c < COLUMNS; c++) sums[q][c] = Reg{};
        for (long d = 0; d < dim; d += UNIT<T>) {
#pragma GCC unroll 4
            for (int p = 0; p < PAGES_PER_TILE; p++)
                if (PREFETCH) fetch(next.keys[page + p] + d * PAGE);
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
void accumulate_values(float* sums, long stride, const float* rescale, const float* weights, const Block<T>& block,
                       const Block<T>& next, long begin, long end, long dim, long from) {
    constexpr long LINE = 64 / sizeof(T), LINES = std::max(1L, COLUMNS * REGISTER / LINE);
    const bool starts_line = from % LINE == 0;  // otherwise an earlier call prefetched this line
    Reg s[COUNT][COLUMNS];
#pragma GCC unroll 6
    for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
        for (int c = 0; c < COLUMNS; c++)
            s[q][c] = load_reg(sums + q * stride + from + c * REGISTER) * broadcast(rescale[q]);
    for (long at = begin; at < end; at++) {
        const long offset = at % PAGE * dim + from;
        const T* value = block.values[at / PAGE] + offset;
        if (PREFETCH && starts_line)
#pragma GCC unroll 8
            for (long line = 0; line < LINES; line++) fetch(next.values[at / PAGE] + offset + line * LINE);
        Reg x[COLUMNS];
#pragma GCC unroll 8
        for (int c = 0; c < COLUMNS; c++) x[c] = load_reg(value + c * REGISTER);
#pragma GCC unroll 6
        for (int q = 0; q < COUNT; q++) {
            const Reg weight = broadcast(weights[q * BLOCK + at]);
#pragma GCC unroll 8
            for (int c = 0; c < COLUMNS; c++) s[q][c] = fma(weight, x[c], s[q][c]);
        }
    }
#pragma GCC unroll 6
    for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
        for (int c = 0; c < COLUMNS; c++) store_reg(sums + q * stride + from + c * REGISTER, s[q][c]);
}

// The same over all dimensions.
template <class T, int COUNT, bool PREFETCH>
void accumulate_all_values(float* sums, long stride, const float* rescale, const float* weights, const Block<T>& block,
                           const Block<T>& next, long begin, long end, long dim) {
    constexpr int TILE_COLUMNS = REGISTER == 8 && COUNT > FEW_QUERIES ? 2 : 4;  // so that all accumulators fit
    long from = 0;
    for (; dim - from >= TILE_COLUMNS * REGISTER; from += TILE_COLUMNS * REGISTER)
        accumulate_values<COUNT, TILE_COLUMNS, PREFETCH>(sums, stride, rescale, weights, block, next, begin, end, dim, from);
    for (; dim - from >= REGISTER; from += REGISTER)
        accumulate_values<COUNT, 1, PREFETCH>(sums, stride, rescale, weights, block, next, begin, end, dim, from);
    for (; from < dim; from++)
        for (int q = 0; q < COUNT; q++) {
            float& sum = sums[q * stride + from] *= rescale[q];
            for (long at = begin; at < end; at++)
                sum = std::fma(weights[q * BLOCK + at], to_float(block.values[at / PAGE][at % PAGE * dim + from]), sum);
        }
}

// Room for one block's keys or values as floats. They take turns, so that they stay in the L1 cache.
Block<float> float_block(long dim) {
    struct alignas(64) Line {
        float numbers[PAGE];
    };
    thread_local std::vector<Line> lines;
    if (long(lines.size()) < PAGES * dim) lines.resize(PAGES * dim);
    Block<float> out;
    for (long p = 0; p < PAGES; p++) out.keys[p] = out.values[p] = (float*)(lines.data() + p * dim);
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
        for (long i = 0; i < PAGE * dim; i += LANES) {
            if (i % (2 * LANES) == 0) __builtin_prefetch(next.values[p] + i, 0, 2);
            store((float*)out.values[p] + i, load(block.values[p] + i));
        }
    return out;
}

// One online softmax step: turns a query's scores into weights, and returns the factor that rescales earlier sums.
template <bool UNMASKED>
float softmax_step(const Layer& l, float* scores, long begin, long end, float& max_score, float& total) {
    Vector s[PAGES];
    Vector peak = vector(-INFINITY);
    for (long p = 0; p < PAGES; p++) {
        s[p] = load(scores + p * PAGE) * vector(float(l.scaling));
        if (l.softcap != 0) {
            float capped[PAGE];
            store(capped, s[p]);
            for (float& x : capped) x = std::tanh(x / float(l.softcap)) * float(l.softcap);
            s[p] = load(capped);
        }
        if (!UNMASKED) s[p] = mask_lanes(begin - p * PAGE, end - p * PAGE, s[p], -INFINITY);
        peak = max_lanes(peak, s[p]);
    }
    const float before = max_score;
    max_score = std::max(max_score, reduce_max(peak));
    for (long p = 0; p < PAGES; p++) {
        s[p] = exp_or_zero(s[p] - vector(max_score));
        if (!UNMASKED) s[p] = mask_lanes(begin - p * PAGE, end - p * PAGE, s[p], 0.0f);
        store(scores + p * PAGE, s[p]);
    }
    const float rescale = before == max_score ? 1.0f : before == -INFINITY ? 0.0f : exp(broadcast(before - max_score))[0];
    total = total * rescale + sum((s[0] + s[1]) + (s[2] + s[3]));
    return rescale;
}

template <class T> struct Tile {
    using Element = typename Keys<T>::Element;
    const Layer& l;
    const Inputs& in;
    long row, rows, position;
    const int64_t* pages;
    long head;  // the KV head

    void attend() const {
        const long groups = l.heads / l.kv_heads, count = rows * groups;
        const long stride = (l.value_dim + LANES - 1) / LANES * LANES;
        thread_local std::vector<float> scratch;
        thread_local std::vector<Element> buffer;
        thread_local std::vector<const Element*> queries;
        scratch.assign(count * (stride + BLOCK + 3), 0.0f);
        queries.clear();
        float *sums = scratch.data(), *scores = sums + count * stride, *rescale = scores + count * BLOCK;
        float *max_scores = rescale + count, *total = max_scores + count;
        for (long q = 0; q < count; q++) {
            max_scores[q] = -INFINITY;
            queries.push_back(elements(query(row + q / groups, head * groups + q % groups), buffer, q, count));
        }
        const long last = (position + rows - 1) / BLOCK;
        Block<T> next = block(span_begin(0) / BLOCK);
        for (long number = span_begin(0) / BLOCK; number <= last; number++) {
            const Block<T> current = next;
            const long start = number * BLOCK;
            next = block(std::min(number + 1, last));
            score_block(queries.data(), current, next, count, scores);
            if (span_begin(rows - 1) <= start && span_end(0) >= start + BLOCK) {  // no row needs a mask in this block
                for (long q = 0; q < count; q++)
                    rescale[q] = softmax_step<true>(l, scores + q * BLOCK, 0, BLOCK, max_scores[q], total[q]);
                accumulate_block(sums, stride, rescale, scores, current, next, 0, BLOCK, count);
                continue;
            }
            for (long r = 0; r < rows; r++) {
                const long begin = std::max(0L, span_begin(r) - start);
                const long end = std::min(BLOCK, span_end(r) - start);
                if (begin >= end) continue;
                const long q = r * groups;
                for (long g = q; g < q + groups; g++)
                    rescale[g] = softmax_step<false>(l, scores + g * BLOCK, begin, end, max_scores[g], total[g]);
                accumulate_block(sums + q * stride, stride, rescale + q, scores + q * BLOCK, current, next, begin, end,
                                 groups);
            }
        }
        finish(sums, stride, total, groups);
    }

    Block<T> block(long number) const {
        Block<T> out;
        for (long p = 0; p < PAGES; p++) {
            out.keys[p] = keys_of<T>(l, pages[number * PAGES + p], head);
            out.values[p] = values_of<T>(l, pages[number * PAGES + p], head);
        }
        return out;
    }

    // Row r attends to positions [span_begin(r), span_end(r)).
    long span_end(long r) const { return position + (l.non_causal ? rows : r + 1); }
    long span_begin(long r) const { return l.window ? std::max(0L, position + r + 1 - l.window) : 0; }

    const T* query(long r, long h) const {
        return in.cos ? (const T*)in.rotated + (r * l.heads + h) * l.key_dim
                      : (const T*)in.query + r * in.query_row + h * in.query_head;
    }

    // Returns a query in the keys' element type. If necessary it is converted into `buffer`, which holds `count` queries.
    const Element* elements(const T* query, std::vector<Element>& buffer, long index, long count) const {
        if constexpr (sizeof(Element) == Keys<T>::INPUTS * sizeof(T)) {
            return (const Element*)query;
        } else {
            buffer.resize(count * l.key_dim);
            Element* out = buffer.data() + index * l.key_dim;
            for (long d = 0; d < l.key_dim; d += LANES) store(out + d, l.key_dim - d, load(query + d, l.key_dim - d));
            return out;
        }
    }

    template <class S>
    void score_block(const Element* const* queries, const Block<S>& current, const Block<S>& next, long count,
                     float* scores) const {
        if constexpr (std::is_same_v<Keys<S>, Bfloat16Weights>)
            if (count >= WIDEN_ONCE_QUERIES) {
                const Block<float> wide = widen_keys(current, next, l.key_dim);
                return score_block(queries, wide, wide, count, scores);
            }
        for (; count > 0; count -= QUERIES, queries += QUERIES, scores += QUERIES * BLOCK)
            with_query_count(count, [&](auto number) {
                score<S, decltype(number)::value, std::is_same_v<S, T>>(queries, current, next, l.key_dim, scores);
            });
    }

    template <class S>
    void accumulate_block(float* sums, long stride, const float* rescale, const float* weights, const Block<S>& current,
                          const Block<S>& next, long begin, long end, long count) const {
        if constexpr (std::is_same_v<S, bf16>)
            if (count >= WIDEN_ONCE_QUERIES) {
                const Block<float> wide = widen_values(current, next, l.value_dim);
                return accumulate_block(sums, stride, rescale, weights, wide, wide, begin, end, count);
            }
        for (; count > 0; count -= QUERIES, sums += QUERIES * stride, rescale += QUERIES, weights += QUERIES * BLOCK)
            with_query_count(count, [&](auto number) {
                accumulate_all_values<S, decltype(number)::value, std::is_same_v<S, T>>(
                    sums, stride, rescale, weights, current, next, begin, end, l.value_dim);
            });
    }

    void finish(const float* sums, long stride, const float* total, long groups) const {
        for (long q = 0; q < rows * groups; q++) {
            T* out = (T*)in.out + ((row + q / groups) * l.heads + head * groups + q % groups) * l.value_dim;
            for (long d = 0; d < l.value_dim; d += LANES)
                store(out + d, l.value_dim - d, load(sums + q * stride + d) / vector(total[q]));
        }
    }
};

Step without_leaves(Step s) {
    while (s.count && s.tiles[4 * s.count - 3] < 0) s.count--;
    return s;
}

// A leaf occupies its position only while it attends, so it computes exactly what it would as the end of a chain.
template <class T> void attend_leaf(const Layer& l, const Step& s, const Inputs& in, const int64_t* leaf, long head) {
    const long row = leaf[0], spare = -leaf[1], position = leaf[2];
    const int64_t* pages = s.pages + leaf[3];
    write_row<T>(l, in, row, pages[spare / PAGE], spare % PAGE, head);
    swap_positions<T>(l, pages, position, spare, head);
    Tile<T>{l, in, row, 1, position, pages, head}.attend();
    swap_positions<T>(l, pages, position, spare, head);
}

}  // namespace

template <class T> void write_kv(Barrier& team, const Layer& l, const Step& s, const Inputs& in) {
#pragma omp for schedule(static) nowait
    for (long task = 0; task < s.count * l.kv_heads; task++)
        write_tile<T>(l, s, in, s.tiles + 4 * (task / l.kv_heads), task % l.kv_heads);
    team.wait();
}

template <class T> void attend(Barrier& team, const Layer& l, const Step& step, const Inputs& in) {
    const Step s = without_leaves(step);
    const bool independent_tiles = one_tile_per_session(s);
    if (!independent_tiles) write_kv<T>(team, l, s, in);
#pragma omp for schedule(dynamic) nowait
    for (long task = 0; task < s.count * l.kv_heads; task++) {
        const int64_t* tile = s.tiles + 4 * (task / l.kv_heads);
        const long head = task % l.kv_heads;
        if (independent_tiles) prefetch_tile<T>(l, s, in, tile, head);
        if (independent_tiles) write_tile<T>(l, s, in, tile, head);
        Tile<T>{l, in, tile[0], tile[1], tile[2], s.pages + tile[3], head}.attend();
    }
    team.wait();
    if (s.count == step.count) return;
#pragma omp for schedule(static) nowait
    for (long head = 0; head < l.kv_heads; head++)
        for (long i = s.count; i < step.count; i++) attend_leaf<T>(l, s, in, s.tiles + 4 * i, head);
    team.wait();
}

// For layers.cpp.
template void attend<float>(Barrier&, const Layer&, const Step&, const Inputs&);
template void attend<bf16>(Barrier&, const Layer&, const Step&, const Inputs&);
template void write_kv<float>(Barrier&, const Layer&, const Step&, const Inputs&);
template void write_kv<bf16>(Barrier&, const Layer&, const Step&, const Inputs&);

namespace {

template <class T> void attend_on_team(const Layer& l, const Step& s, const Inputs& in) {
    run_on_team(s.threads, [&](Barrier& team) { attend<T>(team, l, s, in); });
}

template <class T> void accept_leaf(const Layer& l, const Step& s, long index) {
    const int64_t* leaf = s.tiles + 4 * (without_leaves(s).count + index);
    for (long head = 0; head < l.kv_heads; head++) swap_positions<T>(l, s.pages + leaf[3], leaf[2], -leaf[1], head);
}

}  // namespace

extern "C" {
void paceline_attend_float32(const Layer* l, const Step* s, const Inputs* in) { attend_on_team<float>(*l, *s, *in); }
void paceline_attend_bfloat16(const Layer* l, const Step* s, const Inputs* in) { attend_on_team<bf16>(*l, *s, *in); }

// Moves a leaf of a finished step to its position.
void paceline_accept_leaf_float32(const Layer* l, const Step* s, long index) { accept_leaf<float>(*l, *s, index); }
void paceline_accept_leaf_bfloat16(const Layer* l, const Step* s, long index) { accept_leaf<bf16>(*l, *s, index); }
}
