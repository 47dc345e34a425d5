// RMSNorm and the SwiGLU activation. Intermediate results are rounded wherever torch rounds them.
#include "kernels.h"

template <class T> void gate_row(const T* gate, const T* up, long width, T* out) {
    for (long i = 0; i < width; i += LANES) {
        const Vector x = load(gate + i, width - i);
        const Vector silu = rounded<T>(x / (vector(1.0f) + exp(vector(0.0f) - x)));
        store(out + i, width - i, silu * load(up + i, width - i));
    }
}

template <class T> void norm_row(const T* x, const T* weight, float eps, long width, T* out) {
    Vector squares = vector(0.0f);
    for (long i = 0; i < width; i += LANES) {
        const Vector v = load(x + i, width - i);
        squares = fma(v, v, squares);
    }
    const Vector scale = vector(1.0f / std::sqrt(sum(squares) / float(width) + eps));
    for (long i = 0; i < width; i += LANES) {
        const Vector v = rounded<T>(load(x + i, width - i) * scale);
        store(out + i, width - i, load(weight + i, width - i) * v);
    }
}

template <class T> void norm(Barrier& team, const T* x, const T* weight, float eps, T* out, long rows, long width) {
#pragma omp for schedule(static) nowait
    for (long r = 0; r < rows; r++) norm_row(x + r * width, weight, eps, width, out + r * width);
    team.wait();
}

template <class T> void gate(Barrier& team, const T* gate_up, T* out, long rows, long width) {
#pragma omp for schedule(static) nowait
    for (long r = 0; r < rows; r++) gate_row(gate_up + 2 * r * width, gate_up + (2 * r + 1) * width, width, out + r * width);
    team.wait();
}

namespace {

template <class T>
void norm_on_team(const T* x, const T* weight, double eps, T* out, long rows, long width, long threads) {
    run_on_team(rows >= 4 ? threads : 1, [&](Barrier& team) { norm(team, x, weight, float(eps), out, rows, width); });
}

template <class T> void gate_on_team(const T* gate_up, T* out, long rows, long width, long threads) {
    run_on_team(rows >= 4 ? threads : 1, [&](Barrier& team) { gate(team, gate_up, out, rows, width); });
}

}  // namespace

// For the other files.
template void norm(Barrier&, const float*, const float*, float, float*, long, long);
template void norm(Barrier&, const bf16*, const bf16*, float, bf16*, long, long);
template void gate(Barrier&, const float*, float*, long, long);
template void gate(Barrier&, const bf16*, bf16*, long, long);
template void gate_row(const float*, const float*, long, float*);
template void gate_row(const bf16*, const bf16*, long, bf16*);
template void norm_row(const float*, const float*, float, long, float*);
template void norm_row(const bf16*, const bf16*, float, long, bf16*);

extern "C" {
// x, out: [rows, width]; weight: [width].
void paceline_norm_float32(const float* x, const float* weight, double eps, float* out, long rows, long width,
                           long threads) {
    norm_on_team(x, weight, eps, out, rows, width, threads);
}

void paceline_norm_bfloat16(const bf16* x, const bf16* weight, double eps, bf16* out, long rows, long width,
                            long threads) {
    norm_on_team(x, weight, eps, out, rows, width, threads);
}

// gate_up: [rows, 2 * width], gate then up; out: [rows, width] = silu(gate) · up.
void paceline_gate_float32(const float* gate_up, float* out, long rows, long width, long threads) {
    gate_on_team(gate_up, out, rows, width, threads);
}

void paceline_gate_bfloat16(const bf16* gate_up, bf16* out, long rows, long width, long threads) {
    gate_on_team(gate_up, out, rows, width, threads);
}
}
