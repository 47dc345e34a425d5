// Llama's decoder layers, one after the other, by one team of threads that is formed once.
#include <vector>

#include "kernels.h"

extern "C" {
struct Decoder {
    Layer attention;
    Linear inward, outward, widen, narrow;  // q, k, v together; o; gate and up together; down
    const void *norms[2];                   // before attention, before the gate
    double eps[2];
    long width, inner;
};

// One layer's part in what a drafter reads: keys and values, side by side, of context features.
struct Injected {
    Layer attention;
    Linear inward;
};

// A whole model.
struct Model {
    const Decoder* decoders;
    long layers;
    const void *embedding, *norm;  // [vocab, width]; the final RMSNorm
    double eps;
    Linear head;
    long vocab;
    const float* frequencies;  // of the rotary embedding
    double scaling;
};

// One draft step: each sequence feeds some rows and samples after its last one. The caller keeps all buffers.
struct DraftStep {
    Step attention;
    long rows, sequences;
    const int64_t *tokens, *positions;  // [rows]
    const int64_t *last_rows, *places;  // [sequences]; [sequences, 4], see draw.cpp
    const double* options;              // [sequences, 4]
    int64_t* sampled;                   // [sequences]
    double* confidences;                // [sequences]
    void *states, *cos, *sin, *room, *logits;
};
}

namespace {

template <class T>
void inject(const Injected* layers, long count, const Step& step, const T* x, const T* cos, const T* sin, T* room,
            long rows, long width) {
    Barrier team;
#pragma omp parallel num_threads(step.threads)
    {
        const Denormals small;
        for (long i = 0; i < count; i++) {
            const Layer& a = layers[i].attention;
            const long keys = a.kv_heads * a.key_dim;
            product<T>(team, x, layers[i].inward, nullptr, room, rows, width, 2 * keys);
            const Inputs inputs{nullptr, room,      room + keys, 0,   0,   2 * keys, a.key_dim,
                                2 * keys, a.key_dim, cos,         sin, nullptr, nullptr};
            write<T>(team, a, step, inputs);
        }
    }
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
        attend<T>(team, a, step, inputs);
        product<T>(team, attended, d.outward, x, x, rows, queries, d.width);
        const T* second = normed(team, x, d.norms[1], d.eps[1], room, rows, d.width);
        gated<T>(team, second, d.widen, both, inner, rows, d.width, d.inner);
        product<T>(team, inner, d.narrow, x, x, rows, d.inner, d.width);
    }
}

template <class T>
void run(const Decoder* decoders, long count, const Step& step, T* x, const T* cos, const T* sin, T* room, long rows) {
    Barrier team;
#pragma omp parallel num_threads(step.threads)
    {
        const Denormals small;
        run_layers(team, decoders, count, step, x, cos, sin, room, rows);
    }
}

template <class T> void draft_step(const Model& m, const DraftStep& s) {
    const long width = m.decoders[0].width;
    T *x = (T*)s.states, *cos = (T*)s.cos, *sin = (T*)s.sin, *room = (T*)s.room, *logits = (T*)s.logits;
    for (long r = 0; r < s.rows; r++)
        std::memcpy(x + r * width, (const T*)m.embedding + s.tokens[r] * width, width * sizeof(T));
    rotary(s.positions, m.frequencies, m.scaling, cos, sin, s.rows, m.decoders[0].attention.key_dim / 2);
    Barrier team;
#pragma omp parallel num_threads(s.attention.threads)
    {
        const Denormals small;
        run_layers(team, m.decoders, m.layers, s.attention, x, cos, sin, room, s.rows);
#pragma omp for schedule(static) nowait
        for (long i = 0; i < s.sequences; i++)
            norm_row(x + s.last_rows[i] * width, (const T*)m.norm, float(m.eps), width, room + i * width);
        team.wait();
        product<T>(team, room, m.head, nullptr, logits, s.sequences, width, m.vocab);
#pragma omp for schedule(static) nowait
        for (long i = 0; i < s.sequences; i++)
            s.sampled[i] = draw_draft(logits + i * m.vocab, m.vocab, s.places + 4 * i, s.options + 4 * i, s.confidences[i]);
    }
}

}  // namespace

extern "C" {
void paceline_draft_step_float32(const Model* model, const DraftStep* step) { draft_step<float>(*model, *step); }
void paceline_draft_step_bfloat16(const Model* model, const DraftStep* step) { draft_step<bf16>(*model, *step); }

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
