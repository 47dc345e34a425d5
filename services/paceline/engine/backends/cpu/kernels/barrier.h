// The barrier of a thread team. A step passes hundreds of barriers, microseconds apart.
//
// A waiting thread spins for the usual delay, then yields for the delay typical of a shared machine, then sleeps.
// OpenMP's barrier only counts spins: a low count sleeps at every other barrier of a quiet machine, at 20 µs each, and
// a high count takes the processor from the threads being waited for.
#pragma once

#include <linux/futex.h>
#include <omp.h>
#include <sched.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <climits>
#include <cstdint>
#include <utility>
#include <vector>

#include "prefetch.h"
#include "work_count.h"

class Barrier {
  public:
    // Set by each thread and consumed by its next wait.
    static inline thread_local Lookahead lookahead;

    explicit Barrier(long max_threads) : next_(max_threads) {}

    // Stands for the team in kernels that a thread runs by itself. Nothing may wait for it.
    static Barrier& alone() {
        static Barrier barrier(1);
        return barrier;
    }

    // Returns when every thread of the innermost team has arrived.
    void wait() {
        count_work("barrier", 0);
        const int team = omp_get_num_threads();
        Lookahead ahead = std::exchange(lookahead, {});
        ahead.step();
        if (team == 1) return;
        const int32_t round = round_.load(std::memory_order_relaxed);
        if (arrived_.fetch_add(1, std::memory_order_acq_rel) + 1 == team) {
            arrived_.store(0, std::memory_order_relaxed);
            round_.store(round + 1);
            if (sleeping_.load()) futex(FUTEX_WAKE_PRIVATE, INT_MAX);
            return;
        }
        while (ahead.step())
            if (round_.load(std::memory_order_acquire) != round) return;
        if (wait_for_round(round, SPIN_NS, pause) || wait_for_round(round, YIELD_NS, [] { sched_yield(); })) return;
        sleeping_.fetch_add(1);
        while (round_.load() == round) futex(FUTEX_WAIT_PRIVATE, round);
        sleeping_.fetch_sub(1);
    }

    // Waits for the team and returns its first thread's argument. Two calls need a barrier between them.
    void* from_first_thread(void* value) {
        if (omp_get_thread_num() == 0) published_ = value;
        wait();
        return published_;
    }

    // Runs task(owner, index) once for every index below count(owner) of every thread, then waits for the team.
    //
    // A thread works through its own tasks in order, which keeps its reads sequential, and then takes over what its
    // neighbours have left: cores differ in speed whenever one also serves an event loop or a busy sibling hyperthread.
    template <class Count, class Task> void share(Count count, Task task) {
        const long self = omp_get_thread_num(), team = omp_get_num_threads();
        if (team == 1) {
            for (long index = 0; index < count(self); index++) task(self, index);
            return wait();
        }
        // A counter holds the round in its high half, so that it needs no reset.
        const int64_t base = int64_t(round_.load(std::memory_order_relaxed)) << 32;
        for (long distance = 0; distance <= std::min(NEIGHBOURS, team - 1); distance++) {
            const long owner = (self + distance) % team;
            std::atomic<int64_t>& next = next_[owner].value;
            const int64_t end = base + count(owner);
            for (int64_t seen = next.load(), claim; (claim = seen < base ? base : seen) < end;)
                if (next.compare_exchange_weak(seen, claim + 1)) task(owner, claim - base), seen = claim + 1;
        }
        wait();
    }

  private:
    static constexpr long NEIGHBOURS = 3;  // each costs a cache miss, even if it has nothing left
    static constexpr int64_t SPIN_NS = 6'000, YIELD_NS = 1'000'000;

    static void pause() {
        for (int i = 0; i < 16; i++)
#if defined(__x86_64__)
            __builtin_ia32_pause();
#else
            asm volatile("yield");
#endif
    }

    static int64_t now() {
        timespec time;
        clock_gettime(CLOCK_MONOTONIC, &time);
        return int64_t(time.tv_sec) * 1'000'000'000 + time.tv_nsec;
    }

    template <class Idle> bool wait_for_round(int32_t round, int64_t limit, Idle idle) const {
        const int64_t end = now() + limit;
        do {
            if (round_.load(std::memory_order_acquire) != round) return true;
            idle();
        } while (now() < end);
        return false;
    }

    void futex(int operation, int value) { syscall(SYS_futex, &round_, operation, value, nullptr, nullptr, 0); }

    alignas(64) std::atomic<int32_t> round_{0};
    alignas(64) std::atomic<int32_t> arrived_{0};
    std::atomic<int32_t> sleeping_{0};
    void* published_ = nullptr;
    struct alignas(64) Counter {
        std::atomic<int64_t> value{0};
    };
    alignas(64) std::vector<Counter> next_;  // by thread
};
