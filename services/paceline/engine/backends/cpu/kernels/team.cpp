// See team.h.
#include "team.h"

// Calls callback(argument) on this thread while the rest of a team waits for the kernels that it launches.
extern "C" void paceline_hold_team(void (*callback)(void*), void* argument, long threads) {
    if (HeldTeam::current || threads == 1) return callback(argument);
    HeldTeam held{Barrier(threads)};
#pragma omp parallel num_threads(threads)
    if (omp_get_thread_num() == 0) {
        HeldTeam::current = &held;
        callback(argument);
        HeldTeam::current = nullptr;
        held.job = nullptr;
        held.barrier.wait();
    } else {
        for (held.barrier.wait(); held.job; held.barrier.wait()) {
            held.job(held.work, held.barrier);
            held.barrier.wait();
        }
    }
}

// See work_count.h. Null ends the observation. No kernel may be running.
extern "C" void paceline_observe_work(WorkObserver observer) { work_observer = observer; }
