// Products of rows with packed weights, which are as the rows are or integers with a scale for every group of inputs.
//
// An output is one chain over its inputs, ascending, in float32: of fused multiply-adds, or of the hardware's dot
// products of pairs; with scales a chain for every group, each times its scale added to the groups before it. Its bits
// depend on its row and its column of weights alone, not on how many rows there are, where they stand, or how many
// outputs a register holds.
#include "blocked.h"
#include "integers.h"
#include "outputs.h"
#include "weights.h"

namespace {

// A block is rows × registers of outputs, one sum each. As many as the processor's registers hold beside a weight for
// every column and an input; few rows take more columns, so that there are enough sums to hide an addition's time.
// AVX-512 has registers for 12 rows, but rows a power of two apart share one set of an 8-way L1 cache.
constexpr int MOST_ROWS = REGISTER == 16 ? 8 : REGISTER == 1 ? 1 : 6;
constexpr int columns_of(int rows) {
    return REGISTER == 16 ? 2 : REGISTER == 8 ? (rows <= 3 ? 4 : 2) : REGISTER == 4 ? (rows <= 3 ? 8 : 4) : 8;
}

// The inputs of some rows: [., k] elements, and one panel of weights.
template <class Element> struct Task {
    const Element* x;
    long k;
    const uint8_t* weights;
    const bf16* scales;
    const float* sums;  // [., groups]: of the inputs of each group; needed for 4 bits only
    long group;         // elements
    Next next;
};

// The sums over elements begin to end; returns the weights that follow.
template <int ROWS, int COUNT, class W>
INLINE const uint8_t* chain(const W& unpacker, const typename W::Element* first, long k, long begin, long end,
                            const uint8_t* weights, Next& next, int column, Reg (&sums)[ROWS][COUNT]) {
    for (int r = 0; r < ROWS; r++)
        for (int c = 0; c < COUNT; c++) sums[r][c] = Reg{};
    for (long i = begin; i < end; i += W::STEPS, weights += W::BYTES) {
        for (int line = 0; line < W::BYTES; line += 64) __builtin_prefetch(weights + AHEAD + line);
        next.fetch();
#pragma GCC unroll 4
        for (int s = 0; s < W::STEPS; s++) {
            typename W::Weight w[COUNT];
#pragma GCC unroll 8
            for (int c = 0; c < COUNT; c++) w[c] = unpacker.unpack(weights, s, column + c);
#pragma GCC unroll 12
            for (int r = 0; r < ROWS; r++) {
                const typename W::Weight x = W::spread(first[r * k + i + s]);
#pragma GCC unroll 8
                for (int c = 0; c < COUNT; c++) sums[r][c] = W::add(sums[r][c], w[c], x);
            }
        }
    }
    return weights;
}

// totals += sums · scales, of one group.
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
            for (int r = 0; r < ROWS; r++) totals[r][c] = fma(spread(inputs[r * groups]), low, totals[r][c]);
        }
    }
}

template <int ROWS, class W, class T>
void some_rows(const W& unpacker, Task<typename W::Element>& task, const Out<T>& o, long row, long first_output) {
    constexpr int COUNT = columns_of(ROWS);
    const typename W::Element* first = task.x + row * task.k;
    Next next = task.next;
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
using SomeRows = void (*)(const W&, Task<typename W::Element>&, const Out<T>&, long, long);

template <class W, class T, int ROWS = MOST_ROWS> SomeRows<W, T> for_rows(long rows) {
    if constexpr (ROWS > 1)
        if (rows < ROWS) return for_rows<W, T, ROWS - 1>(rows);
    return some_rows<ROWS, W, T>;
}

// Rows as the arithmetic takes them: [rows, k] elements.
template <class Arithmetic, class T> const typename Arithmetic::Element* elements(const T* x, long count) {
    using Element = typename Arithmetic::Element;
    if constexpr (sizeof(Element) == Arithmetic::INPUTS * sizeof(T)) {
        return (const Element*)x;
    } else {
        Element* room = room_for<Element>(count);
        for (long i = 0; i < count; i += LANES) store(room + i, count - i, load(x + i, count - i));
        return room;
    }
}

// The sums of each group of every row's inputs: [rows, groups].
template <class T> const float* group_sums(const T* x, long rows, long k, long group) {
    struct Sum {
        float x;
    };
    const long groups = (k + group - 1) / group;
    float* room = &room_for<Sum>(rows * groups)->x;
    for (long r = 0; r < rows; r++)
        for (long g = 0; g < groups; g++) {
            Vector total = vector(0.0f);
            const long end = (g + 1) * group < k ? (g + 1) * group : k;
            for (long i = g * group; i < end; i += LANES) total = total + load(x + r * k + i, end - i);
            room[r * groups + g] = sum(total);
        }
    return room;
}

// One product with grouped scales, or by the hardware's dot products of pairs. See blocked.h for the others.
template <class W, class T> struct Product {
    using Element = typename W::Element;
    const W unpacker{};
    const Linear& l;
    Out<T> out;
    long rows, k;
    const Element* inputs;
    const float* sums;

    Product(const T* x, const Linear& linear, const T* residual, T* to, long count, long width, long n)
        : l(linear), out{(const T*)linear.bias, residual, to, n}, rows(count), k(width),
          inputs(elements<W>(x, count * width)),
          sums(W::SCALES == 2 ? group_sums(x, count, width, linear.group) : nullptr) {}

    void panel(long number) const {
        const long bytes = k / (W::STEPS * W::INPUTS) * W::BYTES;
        const long scales = W::SCALES ? (k + l.group - 1) / l.group * W::SCALES * PANEL : 0;
        const uint8_t* weights = (const uint8_t*)l.weights + number * bytes;
        const long blocks = (rows + MOST_ROWS - 1) / MOST_ROWS;
        const long passes = blocks * COLUMNS / columns_of(rows < MOST_ROWS ? rows : MOST_ROWS);
        const Next next(weights, bytes, W::BYTES, passes);
        Task<Element> task{inputs, k / W::INPUTS, weights, l.scales + number * scales, sums, l.group / W::INPUTS, next};
        for (long b = 0; b < blocks; b++) {
            const long begin = rows * b / blocks, end = rows * (b + 1) / blocks;
            for_rows<W, T>(end - begin)(unpacker, task, out, begin, number * PANEL);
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
template <class P> void compute(const P& product, long first, long second) {
    product.panel(first);
    if (second != first) product.panel(second);
}
template <class W, class T> void compute(const blocked::Product<W, T>& product, long first, long second) {
    product.panels(first, second);
}

// Fetches what is needed after a panel's weights, while these are read. With many rows the product is compute-bound.
template <class T> void prefetch_epilogue(const Linear& l, long panel, T* out, long rows, long k, long n) {
    if (rows > 2 * MOST_ROWS) return;
    if (l.scales && l.group >= k) prefetch(l.scales + panel * PANEL, PANEL * sizeof(bf16));
    for (long r = 0; r < rows; r++) prefetch_for_write(out + r * n + panel * PANEL, PANEL * sizeof(T));
}

// Calls `each` with the product that the weights are for.
template <class T, class Each>
void with(const T* x, const Linear& l, const T* residual, T* out, long rows, long k, long n, Each each) {
#ifdef PACELINE_DOTS
    if constexpr (sizeof(T) == sizeof(bf16)) {
        if (l.inputs == 8) return each(integers::Product<T>(x, l, residual, out, rows, k, n));
        if (l.bits == 4) return each(Product<Int4Dots, T>(x, l, residual, out, rows, k, n));
        if (l.bits == 8) return each(Product<Int8Dots, T>(x, l, residual, out, rows, k, n));
        return each(Product<Bfloat16Dots, T>(x, l, residual, out, rows, k, n));
    }
#endif
    if (l.inputs == 8) return each(integers::Product<T>(x, l, residual, out, rows, k, n));
    if (l.bits == 4) return each(Product<Int4Weights, T>(x, l, residual, out, rows, k, n));
    if (l.bits == 8) return each(blocked::Product<Int8Weights, T>(x, l, residual, out, rows, k, n));
    if constexpr (sizeof(T) == sizeof(bf16))
        each(blocked::Product<Bfloat16Weights, T>(x, l, residual, out, rows, k, n));
    else
        each(blocked::Product<FloatWeights, T>(x, l, residual, out, rows, k, n));
}

}  // namespace

void look_ahead(const Linear& l, long k, long n, bool is_gated) {
    const Split split{(n + PANEL - 1) / PANEL};
    const long thread = omp_get_thread_num(), panel_bytes = k * PANEL * l.bits / 8;
    const long tasks = is_gated ? split.count(thread) : (split.count(thread) + 1) / 2;
    const uint8_t* first = (const uint8_t*)l.weights + split.begin(thread) * panel_bytes;
    const uint8_t* second = first + (is_gated ? split.panels : tasks) * panel_bytes;
    Barrier::lookahead = {first, second, std::min(Lookahead::MAX_BYTES, tasks * panel_bytes)};
}

template <class T>
void product(Barrier& team, const T* x, const Linear& l, const T* residual, T* out, long rows, long k, long n) {
    with(x, l, residual, out, rows, k, n, [&](const auto& found) {
        const Split split{(n + PANEL - 1) / PANEL};
        const auto pairs = [&](long thread) { return (split.count(thread) + 1) / 2; };
        team.share(pairs, [&](long thread, long index) {
            const long first = split.begin(thread) + index;
            const long second = first + pairs(thread) < split.begin(thread + 1) ? first + pairs(thread) : first;
            for (const long panel : {first, second}) prefetch_epilogue(l, panel, out, rows, k, n);
            compute(found, first, second);
        });
    });
}

template <class T>
void gated(Barrier& team, const T* x, const Linear& l, T* both, T* out, long rows, long k, long width) {
    if (width % PANEL) {
        product<T>(team, x, l, nullptr, both, rows, k, 2 * width);
        return gate(team, both, out, rows, width);
    }
    // Whoever computes gates computes the ups that go with them, so nobody waits for others before multiplying them.
    with<T>(x, l, nullptr, both, rows, k, 2 * width, [&](const auto& found) {
        const Split split{width / PANEL};
        team.share([&](long thread) { return split.count(thread); }, [&](long thread, long index) {
            const long panel = split.begin(thread) + index;
            for (const long each : {panel, split.panels + panel}) prefetch_epilogue(l, each, both, rows, k, 2 * width);
            prefetch_epilogue(l, panel, out, rows, k, width);
            compute(found, panel, split.panels + panel);
            for (long r = 0; r < rows; r++) {
                const T* gates = both + r * 2 * width + panel * PANEL;
                gate_row(gates, gates + width, PANEL, out + r * width + panel * PANEL);
            }
        });
    });
}

namespace {

template <class T>
void by_team(const T* x, const Linear& l, const T* residual, T* out, long rows, long k, long n, long threads) {
    run_on_team(threads, [&](Barrier& team) { product(team, x, l, residual, out, rows, k, n); });
}

}  // namespace

// For layers.cpp.
template void product(Barrier&, const float*, const Linear&, const float*, float*, long, long, long);
template void product(Barrier&, const bf16*, const Linear&, const bf16*, bf16*, long, long, long);
template void gated(Barrier&, const float*, const Linear&, float*, float*, long, long, long);
template void gated(Barrier&, const bf16*, const Linear&, bf16*, bf16*, long, long, long);

extern "C" {
// x: [rows, k], k a multiple of what the weights unpack at once (4 at most); residual, out: [rows, n].
void paceline_product_float32(const float* x, const Linear* l, const float* residual, float* out, long rows, long k,
                              long n, long threads) {
    by_team(x, *l, residual, out, rows, k, n, threads);
}

void paceline_product_bfloat16(const bf16* x, const Linear* l, const bf16* residual, bf16* out, long rows, long k,
                               long n, long threads) {
    by_team(x, *l, residual, out, rows, k, n, threads);
}
}
