// Attention of ragged rows over paged K and V.
//
// A row looks at its own KV positions in blocks of 64 at fixed places, ascending, with the running maximum and sum of
// online softmax (Milakov, Gimelshein, arXiv 1805.02867); sums are float32. Which blocks there are, and the order in
// each, is a function of the row's own span. Rows of one session share what they read of K, and nothing else.
//
// Pages hold 16 positions. Of each head there are K, as weights of 16 outputs (weights.h), so that positions are the lanes
// of a vector, and beside it V, [16][dim]: whoever reads one reads the other, and memory is slow to find places apart.
#include <algorithm>
#include <vector>

#include "kernels.h"
#include "weights.h"

namespace {

constexpr long PAGE = 16;
constexpr long PAGES = 4;  // per block
constexpr long BLOCK = PAGE * PAGES;
constexpr int QUERIES = REGISTER == 8 ? 6 : 4;  // at once: as many sums as the registers hold
constexpr int FEW = REGISTER == 8 ? 3 : 2;      // queries for which they hold twice as many

// Calls with as many queries as there are, or QUERIES.
template <int NUMBER = QUERIES, class Call> INLINE void together(long count, Call call) {
    if constexpr (NUMBER > 1)
        if (count < NUMBER) return together<NUMBER - 1>(count, call);
    call(std::integral_constant<int, NUMBER>{});
}

// What keys are to a query.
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
template <class T> constexpr long UNIT = Keys<T>::STEPS * Keys<T>::INPUTS;  // numbers of a position that lie together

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

constexpr long MOST_DIM = 1024;

// A head of a row as it is asked with or looked at: normed if it has a norm, then rotated.
template <class T>
void turn(const Layer& l, const T* head, const void* weight, const Inputs& in, long row, T* out) {
    T normed[MOST_DIM];
    if (weight) {
        norm_row(head, (const T*)weight, float(l.eps), l.key_dim, normed);
        head = normed;
    }
    rotate(head, (const T*)in.cos + row * l.key_dim, (const T*)in.sin + row * l.key_dim, l.key_dim, out);
}

template <class T> T* keys_of(const Layer& l, long page, long head) {
    return (T*)l.pages + page * l.page_stride + head * PAGE * (l.key_dim + l.value_dim);
}
template <class T> T* values_of(const Layer& l, long page, long head) {
    return keys_of<T>(l, page, head) + PAGE * l.key_dim;
}

// Where a block's K and V of one head are.
template <class T> struct Block {
    const T *keys[PAGES], *values[PAGES];
};

// Puts a row's K and V of one head where they belong, and rotates the queries that will look at that head.
template <class T> void write_row(const Layer& l, const Inputs& in, long row, long page, long place, long h) {
    T turned[MOST_DIM];
    const T* key = (const T*)in.key + row * in.key_row + h * in.key_head;
    if (in.cos) {
        turn(l, key, l.key_norm, in, row, turned);
        key = turned;
    }
    T* keys = keys_of<T>(l, page, h) + place * UNIT<T>;
    for (long d = 0; d < l.key_dim; d += UNIT<T>) std::memcpy(keys + d * PAGE, key + d, UNIT<T> * sizeof(T));
    const T* value = (const T*)in.value + row * in.value_row + h * in.value_head;
    std::memcpy(values_of<T>(l, page, h) + place * l.value_dim, value, l.value_dim * sizeof(T));
    const long groups = l.heads / l.kv_heads;
    for (long q = h * groups; in.rotated && q < (h + 1) * groups; q++)
        turn(l, (const T*)in.query + row * in.query_row + q * in.query_head, l.query_norm, in, row,
             (T*)in.rotated + (row * l.heads + q) * l.key_dim);
}

template <class T> void write_tile(const Layer& l, const Step& s, const Inputs& in, const int64_t* tile, long head) {
    for (long r = 0; r < tile[1]; r++) {
        const long position = tile[2] + r;
        write_row<T>(l, in, tile[0] + r, s.pages[tile[3] + position / PAGE], position % PAGE, head);
    }
}

// Starts the misses with which a decoding tile begins, so that they overlap: its rows, which other threads computed,
// the page that it writes, and the first block that it reads.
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

// Whether every session has one tile: then nobody looks at what another tile writes.
bool one_tile_each(const Step& s) {
    for (long t = 1; t < s.count; t++)
        if (s.tiles[4 * t + 3] == s.tiles[4 * t - 1]) return false;
    return true;
}

// Pages lie apart, so the processor does not guess the next ones: both functions below ask for a line of the next block
// for every line they read.
template <class T> INLINE void fetch(const T* line) { __builtin_prefetch(line); }

// Products of COUNT queries with a block of keys: scores [COUNT][BLOCK]. As many pages at once as registers hold sums of.
template <class T, int COUNT>
void score(const typename Keys<T>::Element* const* queries, const Block<T>& block, const Block<T>& next, long dim,
           float* scores) {
    constexpr int TOGETHER = REGISTER == 16 ? PAGES : COUNT <= FEW ? 2 : 1, COLUMNS = TOGETHER * REGISTERS;
    const Keys<T> unpacker{};
    for (long page = 0; page < PAGES; page += TOGETHER) {
        Reg sums[COUNT][COLUMNS];
#pragma GCC unroll 6
        for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
            for (int c = 0; c < COLUMNS; c++) sums[q][c] = Reg{};
        for (long d = 0; d < dim; d += UNIT<T>) {
#pragma GCC unroll 4
            for (int p = 0; p < TOGETHER; p++) fetch(next.keys[page + p] + d * PAGE);
#pragma GCC unroll 2
            for (int s = 0; s < Keys<T>::STEPS; s++) {
                typename Keys<T>::Weight w[COLUMNS];
#pragma GCC unroll 8
                for (int c = 0; c < COLUMNS; c++)
                    w[c] = unpacker.unpack((const uint8_t*)(block.keys[page + c / REGISTERS] + d * PAGE), s, c % REGISTERS);
#pragma GCC unroll 6
                for (int q = 0; q < COUNT; q++) {
                    const auto x = Keys<T>::spread(queries[q][d / Keys<T>::INPUTS + s]);
#pragma GCC unroll 8
                    for (int c = 0; c < COLUMNS; c++) sums[q][c] = Keys<T>::add(sums[q][c], w[c], x);
                }
            }
        }
#pragma GCC unroll 6
        for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
            for (int c = 0; c < COLUMNS; c++) put(scores + q * BLOCK + page * PAGE + c * REGISTER, sums[q][c]);
    }
}

// sums[q] = sums[q] · fade[q] + Σ weights[q][i] · values[i] over positions begin … end - 1, for COUNT queries with one span
// and COLUMNS registers of dims.
template <int COUNT, int COLUMNS, class T>
void gather(float* sums, long stride, const float* fade, const float* weights, const Block<T>& block,
            const Block<T>& next, long begin, long end, long dim, long from) {
    constexpr long LINE = 64 / sizeof(T), LINES = std::max(1L, COLUMNS * REGISTER / LINE);
    const bool begins = from % LINE == 0;  // a line, and does not end one that others began
    Reg s[COUNT][COLUMNS];
#pragma GCC unroll 6
    for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
        for (int c = 0; c < COLUMNS; c++) s[q][c] = part(sums + q * stride + from + c * REGISTER) * spread(fade[q]);
    for (long at = begin; at < end; at++) {
        const long place = at % PAGE * dim + from;
        const T* value = block.values[at / PAGE] + place;
        if (begins)
#pragma GCC unroll 8
            for (long line = 0; line < LINES; line++) fetch(next.values[at / PAGE] + place + line * LINE);
        Reg x[COLUMNS];
#pragma GCC unroll 8
        for (int c = 0; c < COLUMNS; c++) x[c] = part(value + c * REGISTER);
#pragma GCC unroll 6
        for (int q = 0; q < COUNT; q++) {
            const Reg weight = spread(weights[q * BLOCK + at]);
#pragma GCC unroll 8
            for (int c = 0; c < COLUMNS; c++) s[q][c] = fma(weight, x[c], s[q][c]);
        }
    }
#pragma GCC unroll 6
    for (int q = 0; q < COUNT; q++)
#pragma GCC unroll 8
        for (int c = 0; c < COLUMNS; c++) put(sums + q * stride + from + c * REGISTER, s[q][c]);
}

// The same for all dims.
template <class T, int COUNT>
void gather_all(float* sums, long stride, const float* fade, const float* weights, const Block<T>& block,
                const Block<T>& next, long begin, long end, long dim) {
    constexpr int MANY = REGISTER == 8 && COUNT > FEW ? 2 : 4;  // registers whose sums the others hold
    long from = 0;
    for (; dim - from >= MANY * REGISTER; from += MANY * REGISTER)
        gather<COUNT, MANY>(sums, stride, fade, weights, block, next, begin, end, dim, from);
    for (; dim - from >= REGISTER; from += REGISTER)
        gather<COUNT, 1>(sums, stride, fade, weights, block, next, begin, end, dim, from);
    for (; from < dim; from++)
        for (int q = 0; q < COUNT; q++) {
            float& sum = sums[q * stride + from] *= fade[q];
            for (long at = begin; at < end; at++)
                sum = std::fma(weights[q * BLOCK + at], widened(block.values[at / PAGE][at % PAGE * dim + from]), sum);
        }
}

// Scores of one query in a block become weights; its maximum and sum move on. Returns what older sums fade by.
template <bool WHOLE>
float weigh(const Layer& l, float* scores, long begin, long end, float& most_seen, float& total) {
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
        if (!WHOLE) s[p] = between(begin - p * PAGE, end - p * PAGE, s[p], -INFINITY);
        peak = larger(peak, s[p]);
    }
    const float before = most_seen;
    most_seen = std::max(most_seen, most(peak));
    for (long p = 0; p < PAGES; p++) {
        s[p] = exp_or_zero(s[p] - vector(most_seen));
        if (!WHOLE) s[p] = between(begin - p * PAGE, end - p * PAGE, s[p], 0.0f);
        store(scores + p * PAGE, s[p]);
    }
    const float fade = before == most_seen ? 1.0f : before == -INFINITY ? 0.0f : exp(spread(before - most_seen))[0];
    total = total * fade + sum((s[0] + s[1]) + (s[2] + s[3]));
    return fade;
}

template <class T> struct Tile {
    using Element = typename Keys<T>::Element;
    const Layer& l;
    const Inputs& in;
    long row, rows, position;
    const int64_t* pages;
    long head;  // of K and V

    void attend() const {
        const long groups = l.heads / l.kv_heads, count = rows * groups;
        const long stride = (l.value_dim + LANES - 1) / LANES * LANES;
        thread_local std::vector<float> room;
        thread_local std::vector<Element> asked;
        thread_local std::vector<const Element*> queries;
        room.assign(count * (stride + BLOCK + 3), 0.0f);
        queries.clear();
        float *sums = room.data(), *scores = sums + count * stride, *fade = scores + count * BLOCK;
        float *most = fade + count, *total = most + count;
        for (long q = 0; q < count; q++) {
            most[q] = -INFINITY;
            queries.push_back(elements(query(row + q / groups, head * groups + q % groups), asked, q, count));
        }
        const long last = (position + rows - 1) / BLOCK;
        Block<T> next = block(first(0) / BLOCK);
        for (long number = first(0) / BLOCK; number <= last; number++) {
            const Block<T> here = next;
            const long start = number * BLOCK;
            next = block(std::min(number + 1, last));
            scored(queries.data(), here, next, count, scores);
            if (first(rows - 1) <= start && seen(0) >= start + BLOCK) {  // every row sees all of it
                for (long q = 0; q < count; q++) fade[q] = weigh<true>(l, scores + q * BLOCK, 0, BLOCK, most[q], total[q]);
                gathered(sums, stride, fade, scores, here, next, 0, BLOCK, count);
                continue;
            }
            for (long r = 0; r < rows; r++) {
                const long begin = std::max(0L, first(r) - start);
                const long end = std::min(BLOCK, seen(r) - start);
                if (begin >= end) continue;
                const long q = r * groups;
                for (long g = q; g < q + groups; g++)
                    fade[g] = weigh<false>(l, scores + g * BLOCK, begin, end, most[g], total[g]);
                gathered(sums + q * stride, stride, fade + q, scores + q * BLOCK, here, next, begin, end, groups);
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

    // Row r sees positions first to seen, exclusive.
    long seen(long r) const { return position + (l.whole ? rows : r + 1); }
    long first(long r) const { return l.window ? std::max(0L, position + r + 1 - l.window) : 0; }

    const T* query(long r, long h) const {
        return in.cos ? (const T*)in.rotated + (r * l.heads + h) * l.key_dim
                      : (const T*)in.query + r * in.query_row + h * in.query_head;
    }

    // A query as keys are multiplied by it; if it has to be converted, in room for `count` of them.
    const Element* elements(const T* query, std::vector<Element>& asked, long place, long count) const {
        if constexpr (sizeof(Element) == Keys<T>::INPUTS * sizeof(T)) {
            return (const Element*)query;
        } else {
            asked.resize(count * l.key_dim);
            Element* out = asked.data() + place * l.key_dim;
            for (long d = 0; d < l.key_dim; d += LANES) store(out + d, l.key_dim - d, load(query + d, l.key_dim - d));
            return out;
        }
    }

    void scored(const Element* const* queries, const Block<T>& here, const Block<T>& next, long count,
                float* scores) const {
        for (; count > 0; count -= QUERIES, queries += QUERIES, scores += QUERIES * BLOCK)
            together(count, [&](auto number) {
                score<T, decltype(number)::value>(queries, here, next, l.key_dim, scores);
            });
    }

    void gathered(float* sums, long stride, const float* fade, const float* weights, const Block<T>& here,
                  const Block<T>& next, long begin, long end, long count) const {
        for (; count > 0; count -= QUERIES, sums += QUERIES * stride, fade += QUERIES, weights += QUERIES * BLOCK)
            together(count, [&](auto number) {
                gather_all<T, decltype(number)::value>(sums, stride, fade, weights, here, next, begin, end, l.value_dim);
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

}  // namespace

template <class T> void write(Barrier& team, const Layer& l, const Step& s, const Inputs& in) {
#pragma omp for schedule(static) nowait
    for (long task = 0; task < s.count * l.kv_heads; task++)
        write_tile<T>(l, s, in, s.tiles + 4 * (task / l.kv_heads), task % l.kv_heads);
    team.wait();
}

template <class T> void attend(Barrier& team, const Layer& l, const Step& s, const Inputs& in) {
    const bool alone = one_tile_each(s);
    if (!alone) write<T>(team, l, s, in);
#pragma omp for schedule(dynamic) nowait
    for (long task = 0; task < s.count * l.kv_heads; task++) {
        const int64_t* tile = s.tiles + 4 * (task / l.kv_heads);
        const long head = task % l.kv_heads;
        if (alone) prefetch_tile<T>(l, s, in, tile, head);
        if (alone) write_tile<T>(l, s, in, tile, head);
        Tile<T>{l, in, tile[0], tile[1], tile[2], s.pages + tile[3], head}.attend();
    }
    team.wait();
}

// For layers.cpp.
template void attend<float>(Barrier&, const Layer&, const Step&, const Inputs&);
template void attend<bf16>(Barrier&, const Layer&, const Step&, const Inputs&);
template void write<float>(Barrier&, const Layer&, const Step&, const Inputs&);
template void write<bf16>(Barrier&, const Layer&, const Step&, const Inputs&);

namespace {

template <class T> void attend_by_team(const Layer& l, const Step& s, const Inputs& in) {
    run_on_team(s.threads, [&](Barrier& team) { attend<T>(team, l, s, in); });
}

}  // namespace

extern "C" {
void paceline_attend_float32(const Layer* l, const Step* s, const Inputs* in) { attend_by_team<float>(*l, *s, *in); }
void paceline_attend_bfloat16(const Layer* l, const Step* s, const Inputs* in) { attend_by_team<bf16>(*l, *s, *in); }
}
