// Runs a kernel on a team of threads.
//
// Between OpenMP regions the workers sleep, and waking one takes up to a millisecond in a virtual machine. A forward
// pass or a draft round is many kernel calls with some Python in between, so the caller can hold one team for all.
#pragma once

#include "barrier.h"
#include "vectors.h"

struct HeldTeam {
    static inline thread_local HeldTeam* current = nullptr;  // set in the holding thread, between kernels

    Barrier barrier;
    void (*job)(const void* work, Barrier&) = nullptr;  // null releases the workers
    const void* work = nullptr;
};

// Calls work(barrier) on every thread, and returns when all have finished.
template <class Work> void run_on_team(long threads, const Work& work) {
    const auto job = [](const void* erased, Barrier& team) {
        const EnableDenormals enabled;
        (*(const Work*)erased)(team);
    };
    if (HeldTeam* held = HeldTeam::current; held && threads > 1) {
        held->job = job, held->work = &work;
        held->barrier.wait();
        job(&work, held->barrier);
        return held->barrier.wait();
    }
    Barrier team(threads);
#pragma omp parallel num_threads(threads)
    job(&work, team);
}
