// The layout of the KV cache, and writes to it.
//
// A page holds 16 positions. For each head, K is laid out like the weights of 16 outputs (weights.h), so positions are
// vector lanes. V, [16][dim], follows directly, because the two are read together and scattered reads are slow.
#pragma once

#include <algorithm>

#include "kernels.h"
#include "weights.h"

namespace {

constexpr long PAGE = 16;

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

template <class T> void write_key_and_value(const Layer& l, const Inputs& in, long row, long page, long offset, long h) {
    T rotated_key[MAX_HEAD_DIM];
    const T* key = (const T*)in.key + row * in.key_row + h * in.key_head;
    if (in.cos) {
        norm_and_rotate(l, key, l.key_norm, in, row, rotated_key);
        key = rotated_key;
    }
    T* keys = keys_of<T>(l, page, h) + offset * UNIT<T>;
    for (long d = 0; d < l.key_dim; d += UNIT<T>) std::memcpy(keys + d * PAGE, key + d, UNIT<T> * sizeof(T));
    const T* value = (const T*)in.value + row * in.value_row + h * in.value_head;
    T* stored = values_of<T>(l, page, h) + offset * l.value_dim;
    if (l.value_norm.weight)
        norm_row(value, l.value_norm, l.value_dim, stored);
    else
        std::memcpy(stored, value, l.value_dim * sizeof(T));
}

// Writes a row's K and V for one KV head, and rotates the queries of that head's group.
template <class T> void write_row(const Layer& l, const Inputs& in, long row, long page, long offset, long h) {
    if (l.kv_source != EARLIER_LAYER) write_key_and_value<T>(l, in, row, page, offset, h);
    const long groups = l.heads / l.kv_heads;
    for (long q = h * groups; in.rotated && q < (h + 1) * groups; q++)
        norm_and_rotate(l, (const T*)in.query + row * in.query_row + q * in.query_head, l.query_norm, in, row,
             (T*)in.rotated + (row * l.heads + q) * l.key_dim);
}

}  // namespace
