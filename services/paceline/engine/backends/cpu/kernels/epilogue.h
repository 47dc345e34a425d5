// The matmul epilogue: bias, residual and rounding.
#pragma once

#include "kernels.h"
#include "scratch.h"

template <class T> struct Out {
    const T* bias;      // [n], or null
    const T* residual;  // shaped like out, or null; added to the rounded result, which is then rounded again
    T* out;
    long n, stride;  // outputs to write, and elements per row
};

INLINE Reg load_partial(const float* at, long count) {
    if (count >= REGISTER) return read<Reg>(at);
    float scratch[REGISTER] = {};
    std::memcpy(scratch, at, count * sizeof(float));
    return read<Reg>(scratch);
}
INLINE Reg load_partial(const bf16* at, long count) {
    if (count >= REGISTER) return widen(read<Halves>(at));
    bf16 scratch[REGISTER] = {};
    std::memcpy(scratch, at, count * sizeof(bf16));
    return widen(read<Halves>(scratch));
}
INLINE Reg as_stored(const float*, Reg x) { return x; }
INLINE Reg as_stored(const bf16*, Reg x) { return widen(narrow(x)); }
INLINE void store_reg(float* at, Reg x, long count) { std::memcpy(at, &x, count * sizeof *at); }
INLINE void store_reg(bf16* at, Reg x, long count) {
    const Halves halves = narrow(x);
    std::memcpy(at, &halves, count * sizeof *at);
}

template <class T> INLINE void finish(const Out<T>& o, long row, long column, Reg sum) {
    const long count = o.n - column < REGISTER ? o.n - column : REGISTER;
    if (count <= 0) return;
    if (o.bias) sum += load_partial(o.bias + column, count);
    const long at = row * o.stride + column;
    if (o.residual) sum = load_partial(o.residual + at, count) + as_stored(o.out, sum);
    if (count == REGISTER)
        store_reg(o.out + at, sum, REGISTER);
    else
        store_reg(o.out + at, sum, count);
}
