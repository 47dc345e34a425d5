// The matmul epilogue: bias, residual and rounding.
#pragma once

#include "kernels.h"
#include "scratch.h"
#include "weights.h"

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
INLINE Reg as_stored(const bf16*, Reg x) { return round_to_bfloat16(x); }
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

// Finishes one panel's sums [rows][stride]. scales: [n], or null.
template <class T>
INLINE void finish_panel(const Out<T>& o, long panel, long first_row, long rows, const float* sums,
                         const bf16* scales = nullptr, long stride = PANEL) {
    for (long r = 0; r < rows; r++)
        for (long output = 0; output < PANEL; output += REGISTER) {
            Reg sum = load_reg(sums + r * stride + output);
            if (scales) sum = fma(sum, load_reg(scales + panel * PANEL + output), Reg{});
            finish(o, first_row + r, panel * PANEL + output, sum);
        }
}
