// RoPE cosines and sines. The C library's functions are not bitwise reproducible across machines.
#include <vector>

#include "kernels.h"

namespace {

// For angles up to 2^20, by reduction to |r| <= pi / 4 and Taylor polynomials. The error is about 1 ulp of a double,
// which is negligible in a float.
void cos_sin(double angle, double& cos, double& sin) {
    const double shift = 0x1.8p52;  // adding this rounds to an integer
    const double n = angle * 0x1.45f306dc9c883p-1 + shift - shift;
    double r = angle - n * 0x1.921fb544p0;  // pi / 2 in three parts; products with the first two are exact
    r -= n * 0x1.0b4611a6p-34;
    r -= n * 0x1.3198a2e037073p-69;
    const double z = r * r;
    double c = 1, s = 1;
    for (int k = 16; k >= 2; k -= 2) {
        c = 1 - z * c / double(k * (k - 1));
        s = 1 - z * s / double(k * (k + 1));
    }
    s *= r;
    switch (int64_t(n) & 3) {
        case 0: cos = c, sin = s; break;
        case 1: cos = -s, sin = c; break;
        case 2: cos = -c, sin = -s; break;
        default: cos = s, sin = -c;
    }
}

}  // namespace

template <class T>
void rotary(const int64_t* positions, const float* frequencies, double scaling, T* cos, T* sin, long rows, long half) {
    const EnableDenormals enabled;
    count_work("rotary table", half, rows);
    std::vector<float> cosines(half + LANES), sines(half + LANES);
    for (long r = 0; r < rows; r++) {
        for (long i = 0; i < half; i++) {
            double c, s;
            cos_sin(double(float(positions[r]) * frequencies[i]), c, s);
            cosines[i] = float(c) * float(scaling), sines[i] = float(s) * float(scaling);
        }
        for (int copy = 0; copy < 2; copy++)
            for (long i = 0; i < half; i += LANES) {
                store(cos + (2 * r + copy) * half + i, half - i, load(&cosines[i]));
                store(sin + (2 * r + copy) * half + i, half - i, load(&sines[i]));
            }
    }
}

template void rotary(const int64_t*, const float*, double, float*, float*, long, long);
template void rotary(const int64_t*, const float*, double, bf16*, bf16*, long, long);

extern "C" {
// positions: [rows]; frequencies: [half], in radians per position; cos, sin: [rows, 2 * half], scaled, with equal halves.
void paceline_rotary_float32(const int64_t* positions, const float* frequencies, double scaling, float* cos, float* sin,
                             long rows, long half) {
    rotary(positions, frequencies, scaling, cos, sin, rows, half);
}

void paceline_rotary_bfloat16(const int64_t* positions, const float* frequencies, double scaling, bf16* cos, bf16* sin,
                              long rows, long half) {
    rotary(positions, frequencies, scaling, cos, sin, rows, half);
}
}
