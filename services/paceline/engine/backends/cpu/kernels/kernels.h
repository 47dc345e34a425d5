// What the kernels say to each other and to Python (native.py, native_attention.py, fused.py mirror the structures).
#pragma once

#include <cstdint>

#include "team.h"
#include "vectors.h"

extern "C" {
// Fixed for a layer of an engine. Its part of a page begins at pages + page * page_stride, in elements.
struct Layer {
    void* pages;
    long page_stride;
    long heads, kv_heads, key_dim, value_dim;
    long window;  // the latest positions a row sees, itself included; 0 is all
    double scaling, softcap;  // softcap 0 is none
    const void *query_norm, *key_norm;  // RMSNorms [key_dim] of each head before rotation, or null
    double eps;
    long whole;  // rows see all rows of their tile, not only those before them
};

// Fixed for a step. A tile is consecutive rows of one session: {first row, rows, position of the first, its pages'
// place in `pages`}. A session's pages are padded with page 0 to whole blocks.
struct Step {
    const int64_t* tiles;
    const int64_t* pages;
    long count;
    long threads;
};

// Weights packed as weights.h says, and what goes with them; a null bias is none.
struct Linear {
    const void* weights;
    const bf16* scales;  // [panels, groups, 1 or 2, 32]: see weights.h; null where there are none
    const void* bias;    // [outputs], as the rows are
    long bits;           // of a weight: 32 is float, 16 bfloat16; 8 and 4 are integers
    long group;          // inputs of a group; the last one may have fewer
    long inputs;         // bits that rows are rounded to first: 8, or 0 to leave them
};

struct Decoder {
    Layer attention;
    Linear inward, outward, widen, narrow;  // q, k, v together; o; gate and up together; down
    const void *norms[2];                   // before attention, before the gate
    double eps[2];
    long width, inner;
};

// One layer's inputs: row r, head h begins at r * row stride + h * head stride.
struct Inputs {
    const void *query, *key, *value;
    long query_row, query_head, key_row, key_head, value_row, value_head;
    const void *cos, *sin;  // [rows, key_dim] to rotate by, or null
    void* rotated;          // [rows, heads, key_dim], room for rotated queries; unused without cos
    void* out;              // [rows, heads, value_dim]
};
}

// Tells the calling thread's next barrier which product follows it. With `is_gated`, n is the width of `gated`.
void look_ahead(const Linear& l, long k, long n, bool is_gated = false);

// To be called by every thread of a team; each ends with all of them at the barrier. T: float or bf16. What threads give is
// the same, but inputs may be each thread's own copy.
template <class T>
void product(Barrier& team, const T* x, const Linear& l, const T* residual, T* out, long rows, long k, long n);
// out: [rows, width] = silu(gate) · up, of a product that gives gates, then ups; both: [rows, 2 * width], room.
template <class T>
void gated(Barrier& team, const T* x, const Linear& l, T* both, T* out, long rows, long k, long width);
template <class T> void norm(Barrier& team, const T* x, const T* weight, float eps, T* out, long rows, long width);
template <class T> void gate(Barrier& team, const T* both, T* out, long rows, long width);
template <class T> void attend(Barrier& team, const Layer& l, const Step& s, const Inputs& in);
// Decoder layers; see layers.cpp.
template <class T>
void run_layers(Barrier& team, const Decoder* decoders, long count, const Step& step, T* x, const T* cos, const T* sin,
                T* room, long rows);
// Keys and values, and rotated queries.
template <class T> void write(Barrier& team, const Layer& l, const Step& s, const Inputs& in);

// Llama's RMSNorm: weight · round(x / sqrt(mean(x²) + eps)).
template <class T> void norm_row(const T* x, const T* weight, float eps, long width, T* out);
// silu(gate) · up.
template <class T> void gate_row(const T* gate, const T* up, long width, T* out);

// cos, sin: [rows, 2 * half]; see rotary.cpp.
template <class T>
void rotary(const int64_t* positions, const float* frequencies, double scaling, T* cos, T* sin, long rows, long half);
// Samples one draft token, and says how clearly it won unless `confidence` is null. place, options: [4] each; see draw.cpp.
template <class T>
long draw_draft(const T* logits, long vocab, const int64_t* place, const double* options, double* confidence);
