// RMSNorm, the gated activations and the soft cap of logits. Intermediate results are rounded wherever torch rounds them.
#include "kernels.h"

namespace {

constexpr float SWISH_FACTOR = 1.702f, SWISH_LIMIT = 7.0f;

// gpt-oss clamps both inputs, and adds 1 to `up`. A NaN stays one.
template <class T> void clamped_gate_row(const T* gate, const T* up, long width, T* out) {
    const Reg limit = broadcast(SWISH_LIMIT);
    for (long at = 0; at < width; at += LANES) {
        Vector x = load(gate + at, width - at), y = load(up + at, width - at);
        FOR_EACH_REGISTER {
            x.part[i] = x.part[i] > limit ? limit : x.part[i];
            y.part[i] = y.part[i] > limit ? limit : y.part[i] < -limit ? -limit : y.part[i];
        }
        const Vector open = vector(1.0f) / (vector(1.0f) + exp(rounded<T>(x * vector(-SWISH_FACTOR))));
        store(out + at, width - at, rounded<T>(y + vector(1.0f)) * rounded<T>(x * rounded<T>(open)));
    }
}

}  // namespace

// The other activations are x · sigmoid(z). For GELU, (1 + tanh(u)) / 2 = sigmoid(2u), with u = sqrt(2 / pi) (x + 0.044715 x³).
template <class T> void gate_row(const T* gate, const T* up, long width, T* out, Activation activation) {
    if (activation == CLAMPED_SWISH) return clamped_gate_row(gate, up, width, out);
    for (long i = 0; i < width; i += LANES) {
        const Vector x = load(gate + i, width - i);
        const Vector z = activation == SILU ? x : vector(1.59576912f) * fma(vector(0.044715f) * x, x * x, x);
        const Vector activated = rounded<T>(x / (vector(1.0f) + exp(vector(0.0f) - z)));
        store(out + i, width - i, activated * load(up + i, width - i));
    }
}

template <class T> void norm_row(const T* x, const Norm& n, long width, T* out) {
    count_work("norm", width);
    Vector squares = vector(0.0f);
    for (long i = 0; i < width; i += LANES) {
        const Vector v = load(x + i, width - i);
        squares = fma(v, v, squares);
    }
    const Vector scale = vector(1.0f / std::sqrt(sum(squares) / float(width) + float(n.eps)));
    for (long i = 0; i < width; i += LANES) {
        const Vector y = load(x + i, width - i) * scale, weight = load((const T*)n.weight + i, width - i);
        const Vector factor = n.kind == UNIT_OFFSET ? vector(1.0f) + weight : weight;
        store(out + i, width - i, factor * (n.kind == ROUNDED_TWICE ? rounded<T>(y) : y));
    }
}

template <class T> void norm(Barrier& team, const T* x, const Norm& n, T* out, long rows, long width) {
#pragma omp for schedule(static) nowait
    for (long r = 0; r < rows; r++) norm_row(x + r * width, n, width, out + r * width);
    team.wait();
}

template <class T> void gate(Barrier& team, const T* gate_up, T* out, long rows, long width, Activation activation) {
#pragma omp for schedule(static) nowait
    for (long r = 0; r < rows; r++)
        gate_row(gate_up + 2 * r * width, gate_up + (2 * r + 1) * width, width, out + r * width, activation);
    team.wait();
}

namespace {

template <class T>
void norm_on_team(const T* x, const Norm& n, T* out, long rows, long width, long threads) {
    run_on_team(rows >= 4 ? threads : 1, [&](Barrier& team) { norm(team, x, n, out, rows, width); });
}

template <class T> void gate_on_team(const T* gate_up, T* out, long rows, long width, Activation activation, long threads) {
    run_on_team(rows >= 4 ? threads : 1, [&](Barrier& team) { gate(team, gate_up, out, rows, width, activation); });
}

template <class T> void soft_cap(T* x, long count, double limit, long threads) {
    const Vector cap = vector(float(limit)), one = vector(1.0f);
    run_on_team(threads, [&](Barrier& team) {
#pragma omp for schedule(static) nowait
        for (long i = 0; i < count; i += LANES) {
            const Vector u = rounded<T>(load(x + i, count - i) / cap);
            store(x + i, count - i, rounded<T>(one - vector(2.0f) / (exp(u + u) + one)) * cap);
        }
        team.wait();
    });
}

}  // namespace

// For the other files.
template void norm(Barrier&, const float*, const Norm&, float*, long, long);
template void norm(Barrier&, const bf16*, const Norm&, bf16*, long, long);
template void gate(Barrier&, const float*, float*, long, long, Activation);
template void gate(Barrier&, const bf16*, bf16*, long, long, Activation);
template void gate_row(const float*, const float*, long, float*, Activation);
template void gate_row(const bf16*, const bf16*, long, bf16*, Activation);
template void norm_row(const float*, const Norm&, long, float*);
template void norm_row(const bf16*, const Norm&, long, bf16*);

extern "C" {
// x, out: [rows, width].
void paceline_norm_float32(const float* x, const Norm* n, float* out, long rows, long width, long threads) {
    norm_on_team(x, *n, out, rows, width, threads);
}

void paceline_norm_bfloat16(const bf16* x, const Norm* n, bf16* out, long rows, long width, long threads) {
    norm_on_team(x, *n, out, rows, width, threads);
}

// x = tanh(x / limit) · limit.
void paceline_soft_cap_float32(float* x, long count, double limit, long threads) { soft_cap(x, count, limit, threads); }
void paceline_soft_cap_bfloat16(bf16* x, long count, double limit, long threads) { soft_cap(x, count, limit, threads); }

// gate_up: [rows, 2 * width], gate then up; out: [rows, width] = activation(gate) · up.
void paceline_gate_float32(const float* gate_up, float* out, long rows, long width, Activation activation, long threads) {
    gate_on_team(gate_up, out, rows, width, activation, threads);
}

void paceline_gate_bfloat16(const bf16* gate_up, bf16* out, long rows, long width, Activation activation, long threads) {
    gate_on_team(gate_up, out, rows, width, activation, threads);
}
}
