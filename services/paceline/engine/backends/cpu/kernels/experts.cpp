// Mixtures of experts.
//
// A task is some panels of one expert, for all rows that chose it, so each expert's weights are read once per step. A
// row's experts are summed in ascending order, which makes the result batch-invariant.
#include <algorithm>
#include <numeric>
#include <vector>

#include "kernels.h"
#include "scratch.h"

namespace {

constexpr long TASKS_PER_THREAD = 8;  // with fewer, the threads do not finish together

// Memory that all threads of the team share until their next call with the same `Use`. It begins with a barrier.
template <class Use, class E> E* team_scratch(Barrier& team, long count) {
    const long floats = (count * sizeof(E) + sizeof(float) - 1) / sizeof(float);
    return (E*)team.from_first_thread(omp_get_thread_num() == 0 ? aligned_floats<Use>(floats) : nullptr);
}

// The choices [rows, used] of a step, sorted by expert. Every thread computes them for itself.
struct Groups {
    std::vector<long> choices;  // indices into all choices, in the sorted order
    std::vector<long> places;   // the inverse of `choices`
    std::vector<long> starts;   // of each expert's choices, and then their end
    std::vector<long> active;   // the experts that have any

    void sort(const int64_t* chosen, long count, long experts) {
        starts.assign(experts + 1, 0);
        for (long i = 0; i < count; i++) starts[chosen[i]]++;
        active.clear();
        for (long expert = 0; expert < experts; expert++)
            if (starts[expert]) active.push_back(expert);
        std::partial_sum(starts.begin(), starts.end(), starts.begin());
        choices.resize(count);
        places.resize(count);
        for (long i = count - 1; i >= 0; i--) {
            places[i] = --starts[chosen[i]];
            choices[places[i]] = i;
        }
    }

    // Calls task(expert, first place, number of rows, share) for every share of every active expert.
    template <class Task> void run(Barrier& team, Task task) const {
        const long count = active.size(), wanted = TASKS_PER_THREAD * omp_get_num_threads();
        const long parts = count ? (wanted + count - 1) / count : 0;
#pragma omp for schedule(dynamic) nowait
        for (long index = 0; index < count * parts; index++) {
            const long expert = active[index / parts];
            task(expert, starts[expert], starts[expert + 1] - starts[expert], PanelShare{index % parts, parts});
        }
        team.wait();
    }
};

// Returns each choice's output [rows * used, width], in the order of `groups`.
template <class T> const T* run_experts(Barrier& team, const Experts& e, const Groups& groups, const T* x, long width) {
    const long count = groups.choices.size();
    T* outputs = team_scratch<Groups, T>(team, count * (width + 3 * e.inner));
    T *inner = outputs + count * width, *gate_up = inner + count * e.inner;
    groups.run(team, [&](long expert, long first, long rows, PanelShare share) {
        T* gathered = (T*)aligned_floats<Experts>(rows * width);
        for (long r = 0; r < rows; r++)
            std::copy_n(x + groups.choices[first + r] / e.used * width, width, gathered + r * width);
        gated_matmul_share<T>(gathered, e.gate_up_projs[expert], gate_up + first * 2 * e.inner, inner + first * e.inner, rows,
                              width, e.inner, e.activation, share);
    });
    groups.run(team, [&](long expert, long first, long rows, PanelShare share) {
        matmul_share<T>(inner + first * e.inner, e.down_projs[expert], outputs + first * width, rows, e.inner, width, share);
    });
    return outputs;
}

// Passes the weighted sum of each row's experts to finish(row, offset, vector).
template <class T, class Finish>
void mix(Barrier& team, const Experts& e, const T* x, const int64_t* chosen, const float* weights, long rows, long width,
         Finish finish) {
    static thread_local Groups groups;
    groups.sort(chosen, rows * e.used, e.count);
    const T* outputs = run_experts(team, e, groups, x, width);
#pragma omp for schedule(static) nowait
    for (long r = 0; r < rows; r++) {
        long* places = &groups.places[r * e.used];
        std::sort(places, places + e.used);
        for (long i = 0; i < width; i += LANES) {
            Vector total = vector(0.0f);
            for (long j = 0; j < e.used; j++)
                total = fma(vector(weights[groups.choices[places[j]]]), load(outputs + places[j] * width + i, width - i), total);
            finish(r, i, total);
        }
    }
    team.wait();
}

// Chooses a row's experts by the softmax of its logits. Of equal ones, the first wins.
template <class T> void route(const Experts& e, const T* logits, int64_t* chosen, float* weights) {
    const auto logit = [&](long expert) { return to_float(logits[expert]); };
    for (long expert = 0; expert < e.count; expert++) {
        long rank = std::min(expert, e.used);
        for (; rank > 0 && logit(expert) > logit(chosen[rank - 1]); rank--)
            if (rank < e.used) chosen[rank] = chosen[rank - 1];
        if (rank < e.used) chosen[rank] = expert;
    }
    const float top = logit(chosen[0]);
    float total = 0.0f;
    for (long j = 0; j < e.used; j++) total += weights[j] = exp(broadcast(logit(chosen[j]) - top))[0];
    if (!e.normalises) {
        Vector all = vector(0.0f);
        for (long i = 0; i < e.count; i += LANES)
            all = all + mask_lanes(0, e.count - i, exp(load(logits + i, e.count - i) - vector(top)), 0.0f);
        total = sum(all);
    }
    for (long j = 0; j < e.used; j++) weights[j] /= total;
    for (long j = 0; e.scales && j < e.used; j++) weights[j] *= e.scales[chosen[j]];
}

}  // namespace

template <class T>
void add_experts(Barrier& team, const Experts& e, const T* routed, const T* x, const T* shared, T* residual, long rows,
                 long width) {
    const long scores = e.count + (shared != nullptr), choices = rows * e.used;
    auto* chosen = team_scratch<PanelShare, int64_t>(team, 2 * choices + rows * scores);
    float* weights = (float*)(chosen + choices);
    T* logits = (T*)(chosen + 2 * choices);
    matmul<T>(team, routed, e.router, nullptr, logits, rows, width, scores);
#pragma omp for schedule(static) nowait
    for (long r = 0; r < rows; r++) route(e, logits + r * scores, chosen + r * e.used, weights + r * e.used);
    team.wait();
    mix(team, e, x, chosen, weights, rows, width, [&](long r, long i, Vector total) {
        const long at = r * width + i, count = width - i;
        if (shared) {
            const Vector gate = vector(1.0f) + exp(vector(-to_float(logits[r * scores + e.count])));
            total = total + load(shared + at, count) / gate;
        }
        store(residual + at, count, load(residual + at, count) + rounded<T>(total));
    });
}

// For layers.cpp.
template void add_experts(Barrier&, const Experts&, const float*, const float*, const float*, float*, long, long);
template void add_experts(Barrier&, const Experts&, const bf16*, const bf16*, const bf16*, bf16*, long, long);

namespace {

template <class T>
void mix_on_team(const Experts& e, const T* x, const int64_t* chosen, const float* weights, T* out, long rows, long width,
                 long threads) {
    run_on_team(threads, [&](Barrier& team) {
        mix(team, e, x, chosen, weights, rows, width,
            [&](long r, long i, Vector total) { store(out + r * width + i, width - i, total); });
    });
}

}  // namespace

extern "C" {
// For a router that runs elsewhere. x, out: [rows, width]; chosen, weights: [rows, used].
void paceline_experts_float32(const Experts* e, const float* x, const int64_t* chosen, const float* weights, float* out,
                              long rows, long width, long threads) {
    mix_on_team(*e, x, chosen, weights, out, rows, width, threads);
}

void paceline_experts_bfloat16(const Experts* e, const bf16* x, const int64_t* chosen, const float* weights, bf16* out,
                               long rows, long width, long threads) {
    mix_on_team(*e, x, chosen, weights, out, rows, width, threads);
}
}
