// What becomes of a product's sums: bias, residual, rounding; and room to work in.
#pragma once

#include <vector>

#include "kernels.h"

template <class T> struct Out {
    const T* bias;      // [n], or null
    const T* residual;  // like out, or null: added to the rounded product, and rounded again
    T* out;
    long n;
};

INLINE Reg some(const float* at, long count) {
    if (count >= REGISTER) return read<Reg>(at);
    float room[REGISTER] = {};
    std::memcpy(room, at, count * sizeof(float));
    return read<Reg>(room);
}
INLINE Reg some(const bf16* at, long count) {
    if (count >= REGISTER) return widen(read<Halves>(at));
    bf16 room[REGISTER] = {};
    std::memcpy(room, at, count * sizeof(bf16));
    return widen(read<Halves>(room));
}
INLINE Reg as_stored(const float*, Reg x) { return x; }
INLINE Reg as_stored(const bf16*, Reg x) { return widen(narrow(x)); }
INLINE void put(float* at, Reg x, long count) { std::memcpy(at, &x, count * sizeof *at); }
INLINE void put(bf16* at, Reg x, long count) {
    const Halves halves = narrow(x);
    std::memcpy(at, &halves, count * sizeof *at);
}

template <class T> INLINE void finish(const Out<T>& o, long row, long column, Reg sum) {
    const long count = o.n - column < REGISTER ? o.n - column : REGISTER;
    if (count <= 0) return;
    if (o.bias) sum += some(o.bias + column, count);
    const long at = row * o.n + column;
    if (o.residual) sum = some(o.residual + at, count) + as_stored(o.out, sum);
    if (count == REGISTER)
        put(o.out + at, sum, REGISTER);
    else
        put(o.out + at, sum, count);
}

// Room of a thread's own.
template <class E> E* room_for(long count) {
    static thread_local std::vector<E> room;
    if (long(room.size()) < count) room.resize(count);
    return room.data();
}
