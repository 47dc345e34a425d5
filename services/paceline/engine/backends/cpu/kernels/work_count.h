// Reports how the kernels divide their work, so that `bench cores` can count it for any size of team.
#pragma once

#include <omp.h>

// Besides a thread's number, these can own work.
constexpr long ANY_THREAD = -1;  // the first that is free
constexpr long THIS_THREAD = -2;

// Called by thread `thread` for a piece of work that reads `values` numbers, and uses each for `rows` rows.
using WorkObserver = void (*)(const char* kernel, long thread, long owner, long values, long rows);

inline WorkObserver work_observer = nullptr;

inline void count_work(const char* kernel, long values, long rows = 1, long owner = THIS_THREAD) {
    if (__builtin_expect(!work_observer, 1)) return;
    const long thread = omp_get_thread_num();
    work_observer(kernel, thread, owner == THIS_THREAD ? thread : owner, values, rows);
}
