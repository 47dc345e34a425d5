// Batch-invariant matmul with packed weights, either in the activations' dtype or quantised with a scale per group.
//
// Each output is one float32 chain over its inputs in ascending order, of fused multiply-adds or of pairwise dot
// products. With scales, each group has its own chain, which is scaled and added to the previous groups. The result
// depends only on the input row and the weight column, never on the batch size, the row's index or the register width.
#include "blocked.h"
#include "w8a8.h"
#include "epilogue.h"
#include "weights.h"

namespace {

// A register tile has one accumulator per row and output register, as many as fit next to the weights and one input.
// Few rows take more columns, so that there are enough accumulators to hide the FMA latency.
// AVX-512 has registers for 12 rows, but rows a power of two apart share one set of an 8-way L1 cache.
constexpr int MAX_ROWS = REGISTER == 16 ? 8 : REGISTER == 1 ? 1 : 6;
constexpr int tile_columns(int rows) {
    return REGISTER == 16 ? 2 : REGISTER == 8 ? (rows <= 3 ? 4 : 2) : REGISTER == 4 ? (rows <= 3 ? 8 : 4) : 8;
}

// The input rows, [rows, k] elements, and one panel of weights.
template <class Element> struct Task {
    const Element* x;
    long k;
    const uint8_t* weights;
    const bf16* scales;
    const float* sums;  // [rows, groups]: the sum of each group's inputs, for the int4 offsets
    long group;         // in elements
    PanelPrefetcher next;
};

// Computes the sums over elements [begin, end) and returns a pointer to the following weights.
template <int ROWS, int COUNT, class W>
INLINE const uint8_t* chain(const W& unpacker, const typename W::Element* first, long k, long begin, long end,
                            const uint8_t* weights, PanelPrefetcher& next, int column, Reg (&sums)[ROWS][COUNT]) {
    for (int r = 0; r < ROWS; r++)
        for (int c = 0; c < COUNT; c++) sums[r][c] = Reg{};
    for (long i = begin; i < end; i += W::STEPS, weights += W::BYTES) {
        for (int line = 0; line < W::BYTES; line += 64) __builtin_prefetch(weights + PREFETCH_DISTANCE + line);
        next.fetch();
#pragma GCC unroll 4
        for (int s = 0; s < W::STEPS; s++) {
            typename W::Weight w[COUNT];
#pragma GCC unroll 8
            for (int c = 0; c < COUNT; c++) w[c] = unpacker.unpack(weights, s, column + c);
#pragma GCC unroll 12
            for (int r = 0; r < ROWS; r++) {
                const typename W::Weight x = W::broadcast(first[r * k + i + s]);
#pragma GCC unroll 8
                for (int c = 0; c < COUNT; c++) sums[r][c] = W::add(sums[r][c], w[c], x);
            }
        }
    }
    return weights;
}

// totals += sums · scales for one group.
template <int ROWS, int COUNT, class W>
INLINE void scale(const Reg (&sums)[ROWS][COUNT], const bf16* scales, int column, const float* inputs, long groups,
                  Reg (&totals)[ROWS][COUNT]) {
#pragma GCC unroll 8
    for (int c = 0; c < COUNT; c++) {
        const Reg factor = widen(read<Halves>(scales + (column + c) * REGISTER));
#pragma GCC unroll 12
        for (int r = 0; r < ROWS; r++) totals[r][c] = fma(sums[r][c], factor, totals[r][c]);
        if constexpr (W::SCALES == 2) {
            const Reg low = widen(read<Halves>(scales + PANEL + (column + c) * REGISTER));
#pragma GCC unroll 12
            for (int r = 0; r < ROWS; r++) totals[r][c] = fma(broadcast(inputs[r * groups]), low, totals[r][c]);
        }
    }
}

template <int ROWS, class W, class T>
void compute_tile(const W& unpacker, Task<typename W::Element>& task, const Out<T>& o, long row, long first_output) {
    constexpr int COUNT = tile_columns(ROWS);
    const typename W::Element* first = task.x + row * task.k;
    PanelPrefetcher next = task.next;
    for (int column = 0; column < COLUMNS; column += COUNT) {
        Reg sums[ROWS][COUNT];
        if constexpr (W::SCALES == 0) {
            chain(unpacker, first, task.k, 0, task.k, task.weights, next, column, sums);
        } else {
            const long groups = (task.k + task.group - 1) / task.group;
            const uint8_t* weights = task.weights;
            Reg totals[ROWS][COUNT] = {};
            for (long g = 0; g < groups; g++) {
                const long begin = g * task.group, end = begin + task.group < task.k ? begin + task.group : task.k;
                weights = chain(unpacker, first, task.k, begin, end, weights, next, column, sums);
                const float* inputs = W::SCALES == 2 ? task.sums + row * groups + g : nullptr;
                scale<ROWS, COUNT, W>(sums, task.scales + g * W::SCALES * PANEL, column, inputs, groups, totals);
            }
            std::memcpy(sums, totals, sizeof sums);
        }
        for (int r = 0; r < ROWS; r++)
            for (int c = 0; c < COUNT; c++) finish(o, row + r, first_output + (column + c) * REGISTER, sums[r][c]);
    }
    task.next = next;
}

template <class W, class T>
using ComputeTile = void (*)(const W&, Task<typename W::Element>&, const Out<T>&, long, long);

template <class W, class T, int ROWS = MAX_ROWS> ComputeTile<W, T> select_tile(long rows) {
    if constexpr (ROWS > 1)
        if (rows < ROWS) return select_tile<W, T, ROWS - 1>(rows);
    return compute_tile<ROWS, W, T>;
}

// Returns the input rows in the arithmetic's element type, converting them if necessary.
template <class Arithmetic, class T> const typename Arithmetic::Element* elements(const T* x, long count) {
    using Element = typename Arithmetic::Element;
    if constexpr (sizeof(Element) == Arithmetic::INPUTS * sizeof(T)) {
        return (const Element*)x;
    } else {
        Element* scratch = thread_scratch<Element>(count);
        for (long i = 0; i < count; i += LANES) store(scratch + i, count - i, load(x + i, count - i));
        return scratch;
    }
}

// Sums each group of each row's inputs: [rows, groups].
template <class T> const float* group_sums(const T* x, long rows, long k, long group) {
    struct Sum {
        float x;
    };
    const long groups = (k + group - 1) / group;
    float* scratch = &thread_scratch<Sum>(rows * groups)->x;
    for (long r = 0; r < rows; r++)
        for (long g = 0; g < groups; g++) {
            Vector total = vector(0.0f);
            const long end = (g + 1) * group < k ? (g + 1) * group : k;
            for (long i = g * group; i < end; i += LANES) total = total + load(x + r * k + i, end - i);
            scratch[r * groups + g] = sum(total);
        }
    return scratch;
}

// Matmul with grouped scales or with bfloat16 dot products. See blocked.h for the other formats.
template <class W, class T> struct Matmul {
    using Element = typename W::Element;
    const W unpacker{};
    const Linear& l;
    Out<T> out;
    long rows, k;
    const Element* inputs;
    const float* sums;

    Matmul(const T* x, const Linear& linear, const T* residual, T* to, long count, long width, long n)
        : l(linear), out{(const T*)linear.bias, residual, to, n}, rows(count), k(width),
          inputs(elements<W>(x, count * width)),
          sums(W::SCALES == 2 ? group_sums(x, count, width, linear.group) : nullptr) {}

    void panel(long index) const {
        const long bytes = k / (W::STEPS * W::INPUTS) * W::BYTES;
        const long scales = W::SCALES ? (k + l.group - 1) / l.group * W::SCALES * PANEL : 0;
        const uint8_t* weights = (const uint8_t*)l.weights + index * bytes;
        const long blocks = (rows + MAX_ROWS - 1) / MAX_ROWS;
        const long passes = blocks * COLUMNS / tile_columns(rows < MAX_ROWS ? rows : MAX_ROWS);
        const PanelPrefetcher next(weights, bytes, W::BYTES, passes);
        Task<Element> task{inputs, k / W::INPUTS, weights, l.scales + index * scales, sums, l.group / W::INPUTS, next};
        for (long b = 0; b < blocks; b++) {
            const long begin = rows * b / blocks, end = rows * (b + 1) / blocks;
            select_tile<W, T>(end - begin)(unpacker, task, out, begin, index * PANEL);
        }
    }
};

// Consecutive panels for each thread of the team.
struct Split {
    long panels, threads = omp_get_num_threads();

    long begin(long thread) const { return panels * thread / threads; }
    long count(long thread) const { return begin(thread + 1) - begin(thread); }
};

// Computes two panels, or one if the numbers are equal.
template <class P> void compute(const P& matmul, long first, long second) {
    matmul.panel(first);
    if (second != first) matmul.panel(second);
}
template <class W, class T> void compute(const blocked::Matmul<W, T>& matmul, long first, long second) {
    matmul.panels(first, second);
}

// Prefetches the epilogue's operands while the weights are read. Not needed with many rows, which are compute-bound.
template <class T> void prefetch_epilogue(const Linear& l, long panel, T* out, long rows, long k, long n) {
    if (rows > 2 * MAX_ROWS) return;
    if (l.scales && l.group >= k) prefetch(l.scales + panel * PANEL, PANEL * sizeof(bf16));
    for (long r = 0; r < rows; r++) prefetch_for_write(out + r * n + panel * PANEL, PANEL * sizeof(T));
}

// Calls `visit` with the matmul implementation for the weights' format.
template <class T, class Visit>
void with_matmul(const T* x, const Linear& l, const T* residual, T* out, long rows, long k, long n, Visit visit) {
#ifdef PACELINE_DOTS
    if constexpr (sizeof(T) == sizeof(bf16)) {
        if (l.inputs == 8) return visit(w8a8::Matmul<T>(x, l, residual, out, rows, k, n));
        if (l.bits == 4) return visit(Matmul<Int4Dots, T>(x, l, residual, out, rows, k, n));
        if (l.bits == 8) return visit(Matmul<Int8Dots, T>(x, l, residual, out, rows, k, n));
        return visit(Matmul<Bfloat16Dots, T>(x, l, residual, out, rows, k, n));
    }
#endif
    if (l.inputs == 8) return visit(w8a8::Matmul<T>(x, l, residual, out, rows, k, n));
    if (l.bits == 4) return visit(Matmul<Int4Weights, T>(x, l, residual, out, rows, k, n));
    if (l.bits == 8) return visit(blocked::Matmul<Int8Weights, T>(x, l, residual, out, rows, k, n));
    if constexpr (sizeof(T) == sizeof(bf16))
        visit(blocked::Matmul<Bfloat16Weights, T>(x, l, residual, out, rows, k, n));
    else
        visit(blocked::Matmul<FloatWeights, T>(x, l, residual, out, rows, k, n));
}

}  // namespace

void set_lookahead(const Linear& l, long k, long n, bool is_gated) {
    const Split split{(n + PANEL - 1) / PANEL};
    const long thread = omp_get_thread_num(), panel_bytes = k * PANEL * l.bits / 8;
    const long tasks = is_gated ? split.count(thread) : (split.count(thread) + 1) / 2;
    const uint8_t* first = (const uint8_t*)l.weights + split.begin(thread) * panel_bytes;
    const uint8_t* second = first + (is_gated ? split.panels : tasks) * panel_bytes;
    Barrier::lookahead = {first, second, std::min(Lookahead::MAX_BYTES, tasks * panel_bytes)};
}

template <class T>
void matmul(Barrier& team, const T* x, const Linear& l, const T* residual, T* out, long rows, long k, long n) {
    with_matmul(x, l, residual, out, rows, k, n, [&](const auto& kernel) {
        const Split split{(n + PANEL - 1) / PANEL};
        const auto pairs = [&](long thread) { return (split.count(thread) + 1) / 2; };
        team.share(pairs, [&](long thread, long index) {
            const long first = split.begin(thread) + index;
            const long second = first + pairs(thread) < split.begin(thread + 1) ? first + pairs(thread) : first;
            for (const long panel : {first, second}) prefetch_epilogue(l, panel, out, rows, k, n);
            compute(kernel, first, second);
        });
    });
}

template <class T>
void gated_matmul(Barrier& team, const T* x, const Linear& l, T* gate_up, T* out, long rows, long k, long width) {
    if (width % PANEL) {
        matmul<T>(team, x, l, nullptr, gate_up, rows, k, 2 * width);
        return gate(team, gate_up, out, rows, width);
    }
    // One thread computes a gate panel and its matching up panel, so the activation needs no barrier.
    with_matmul<T>(x, l, nullptr, gate_up, rows, k, 2 * width, [&](const auto& kernel) {
        const Split split{width / PANEL};
        team.share([&](long thread) { return split.count(thread); }, [&](long thread, long index) {
            const long panel = split.begin(thread) + index;
            for (const long source_panel : {panel, split.panels + panel})
                prefetch_epilogue(l, source_panel, gate_up, rows, k, 2 * width);
            prefetch_epilogue(l, panel, out, rows, k, width);
            compute(kernel, panel, split.panels + panel);
            for (long r = 0; r < rows; r++) {
                const T* gates = gate_up + r * 2 * width + panel * PANEL;
                gate_row(gates, gates + width, PANEL, out + r * width + panel * PANEL);
            }
        });
    });
}

namespace {

template <class T>
void matmul_on_team(const T* x, const Linear& l, const T* residual, T* out, long rows, long k, long n, long threads) {
    run_on_team(threads, [&](Barrier& team) { matmul(team, x, l, residual, out, rows, k, n); });
}

}  // namespace

// For layers.cpp.
template void matmul(Barrier&, const float*, const Linear&, const float*, float*, long, long, long);
template void matmul(Barrier&, const bf16*, const Linear&, const bf16*, bf16*, long, long, long);
template void gated_matmul(Barrier&, const float*, const Linear&, float*, float*, long, long, long);
template void gated_matmul(Barrier&, const bf16*, const Linear&, bf16*, bf16*, long, long, long);

extern "C" {
// x: [rows, k], with k a multiple of the format's unpacking step (at most 4); residual, out: [rows, n].
void paceline_product_float32(const float* x, const Linear* l, const float* residual, float* out, long rows, long k,
                              long n, long threads) {
    matmul_on_team(x, *l, residual, out, rows, k, n, threads);
}

void paceline_product_bfloat16(const bf16* x, const Linear* l, const bf16* residual, bf16* out, long rows, long k,
                               long n, long threads) {
    matmul_on_team(x, *l, residual, out, rows, k, n, threads);
}
}
