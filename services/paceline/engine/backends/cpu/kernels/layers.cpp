// Llama's decoder layers, one after the other, by one team of threads that is formed once.
#include <vector>

#include "kernels.h"

extern "C" {
// One layer's part in what a drafter reads: keys and values, side by side, of context features.
struct Injected {
    Layer attention;
    Linear inward;
};
}

namespace {

template <class T>
void inject(const Injected* layers, long count, const Step& step, const T* x, const T* cos, const T* sin, T* room,
            long rows, long width) {
    run_on_team(step.threads, [&](Barrier& team) {
        for (long i = 0; i < count; i++) {
            const Layer& a = layers[i].attention;
            const long keys = a.kv_heads * a.key_dim;
            product<T>(team, x, layers[i].inward, nullptr, room, rows, width, 2 * keys);
            const Inputs inputs{nullptr, room,      room + keys, 0,   0,   2 * keys, a.key_dim,
                                2 * keys, a.key_dim, cos,         sin, nullptr, nullptr};
            write<T>(team, a, step, inputs);
        }
    });
}

constexpr long FEW = 8;  // rows that every thread norms for itself sooner than it would wait for the others

// Rows normed, in `room` or in room of the thread's own.
template <class T>
const T* normed(Barrier& team, const T* x, const void* weight, double eps, T* room, long rows, long width) {
    if (rows > FEW) {
        norm<T>(team, x, (const T*)weight, float(eps), room, rows, width);
        return room;
    }
    static thread_local std::vector<T> own;
    own.resize(rows * width);
    for (long r = 0; r < rows; r++) norm_row(x + r * width, (const T*)weight, float(eps), width, &own[r * width]);
    return own.data();
}

}  // namespace

template <class T>
void run_layers(Barrier& team, const Decoder* decoders, long count, const Step& step, T* x, const T* cos, const T* sin,
                T* room, long rows) {
    for (long i = 0; i < count; i++) {
        const Decoder& d = decoders[i];
        const Layer& a = d.attention;
        const long queries = a.heads * a.key_dim, keys = a.kv_heads * a.key_dim, packed = queries + 2 * keys;
        T *inward = room + rows * d.width, *rotated = inward + rows * packed;
        T *attended = rotated + rows * queries, *both = attended + rows * queries, *inner = both + rows * 2 * d.inner;
        const T* first = normed(team, x, d.norms[0], d.eps[0], room, rows, d.width);
        product<T>(team, first, d.inward, nullptr, inward, rows, d.width, packed);
        const Inputs inputs{inward,    inward + queries, inward + queries + keys, packed, a.key_dim, packed, a.key_dim,
                            packed,    a.key_dim,        cos,                     sin,    rotated,   attended};
        look_ahead(d.outward, queries, d.width);
        attend<T>(team, a, step, inputs);
        prefetch(d.norms[1], d.width * sizeof(T));
        look_ahead(d.widen, d.width, d.inner, true);
        product<T>(team, attended, d.outward, x, x, rows, queries, d.width);
        const T* second = normed(team, x, d.norms[1], d.eps[1], room, rows, d.width);
        look_ahead(d.narrow, d.inner, d.width);
        gated<T>(team, second, d.widen, both, inner, rows, d.width, d.inner);
        if (i + 1 < count) {
            prefetch(decoders[i + 1].norms[0], d.width * sizeof(T));
            look_ahead(decoders[i + 1].inward, d.width, packed);
        }
        product<T>(team, inner, d.narrow, x, x, rows, d.inner, d.width);
    }
}

// For draft.cpp.
template void run_layers(Barrier&, const Decoder*, long, const Step&, float*, const float*, const float*, float*, long);
template void run_layers(Barrier&, const Decoder*, long, const Step&, bf16*, const bf16*, const bf16*, bf16*, long);

namespace {

template <class T>
void run(const Decoder* decoders, long count, const Step& step, T* x, const T* cos, const T* sin, T* room, long rows) {
    run_on_team(step.threads, [&](Barrier& team) { run_layers(team, decoders, count, step, x, cos, sin, room, rows); });
}

}  // namespace

extern "C" {
// x: [rows, width]; cos, sin: [rows, key_dim]; room: [rows, 2 * kv_heads * key_dim].
void paceline_inject_float32(const Injected* layers, long count, const Step* step, const float* x, const float* cos,
                             const float* sin, float* room, long rows, long width) {
    inject(layers, count, *step, x, cos, sin, room, rows, width);
}

void paceline_inject_bfloat16(const Injected* layers, long count, const Step* step, const bf16* x, const bf16* cos,
                              const bf16* sin, bf16* room, long rows, long width) {
    inject(layers, count, *step, x, cos, sin, room, rows, width);
}

// x: [rows, width], changed in place; cos, sin: [rows, key_dim]; room: [rows, width + (3 * heads + 2 * kv_heads) ·
// key_dim + 3 * inner].
void paceline_layers_float32(const Decoder* decoders, long count, const Step* step, float* x, const float* cos,
                             const float* sin, float* room, long rows) {
    run(decoders, count, *step, x, cos, sin, room, rows);
}

void paceline_layers_bfloat16(const Decoder* decoders, long count, const Step* step, bf16* x, const bf16* cos,
                              const bf16* sin, bf16* room, long rows) {
    run(decoders, count, *step, x, cos, sin, room, rows);
}
}
