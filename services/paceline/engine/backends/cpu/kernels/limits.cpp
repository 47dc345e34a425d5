// Measures peak memory bandwidth and FLOP/s, the roofline against which `paceline doctor` compares the matmul kernels.
// It shares no loop with them.
#include <ctime>

#include "vectors.h"
#ifdef PACELINE_AMX
#include "amx_tiles.h"
#endif

namespace {

using Line = uint64_t __attribute__((vector_size(64)));
constexpr int STREAMS = 4, BURST = 4;  // streams per thread; consecutive cache lines read from each
constexpr int CHAINS = 12;             // independent dependency chains, more than enough to saturate two FMA units

uint64_t read_through(const Line* lines, long count) {
    Line sums[STREAMS] = {};
    const long lines_per_stream = count / STREAMS;
    for (long i = 0; i + BURST <= lines_per_stream; i += BURST)
        for (int s = 0; s < STREAMS; s++)
            for (int line = 0; line < BURST; line++) sums[s] ^= lines[s * lines_per_stream + i + line];
    const Line all = sums[0] ^ sums[1] ^ sums[2] ^ sums[3];
    uint64_t out = 0;
    for (int i = 0; i < 8; i++) out ^= all[i];
    return out;
}

#ifdef PACELINE_AMX
constexpr int OPERATIONS = 256;  // per chain and round, so that a round takes about as long as with vectors

float multiply_and_add(long rounds) {
    using namespace amx;
    constexpr long TILE_OPERATIONS = 2 * TILE_ROWS * TILE_OUTPUTS * ROW_BYTES / sizeof(bf16);
    const ConfiguredTiles tiles(TILE_ROWS, ROW_BYTES);
    for (long done = 0; done < rounds * CHAINS * OPERATIONS; done += 4 * TILE_OPERATIONS) {
        tdpbf16ps<SUMS_0, INPUTS_0, WEIGHTS_0>(), tdpbf16ps<SUMS_1, INPUTS_0, WEIGHTS_1>();
        tdpbf16ps<SUMS_2, INPUTS_1, WEIGHTS_0>(), tdpbf16ps<SUMS_3, INPUTS_1, WEIGHTS_1>();
    }
    return 0;
}
#else
// One step of a chain.
#ifdef PACELINE_DOTS
using Sum = Reg;
constexpr int OPERATIONS = 4 * REGISTER;
INLINE Sum next(Sum sum) {
    const __m512bh halves = (__m512bh)_mm512_set1_epi16(0x3f00);
    return _mm512_dpbf16_ps(sum, halves, halves);
}
#elif PACELINE_LANES == 1
using Sum = float;
constexpr int OPERATIONS = 2;
INLINE Sum next(Sum sum) { return __builtin_fmaf(0.5f, 0.5f, sum); }
#else
using Sum = Reg;
constexpr int OPERATIONS = 2 * REGISTER;
INLINE Sum next(Sum sum) { return fma(broadcast(0.5f), broadcast(0.5f), sum); }
#endif

float multiply_and_add(long rounds) {
    Sum sums[CHAINS] = {};
    for (int c = 0; c < CHAINS; c++) sums[c] += float(c);  // keeps the compiler from merging the chains
    for (long round = 0; round < rounds; round++)
#pragma GCC unroll 12
        for (int c = 0; c < CHAINS; c++) sums[c] = next(sums[c]);
    Sum all = {};
    for (const Sum& sum : sums) all += sum;
    float out;
    std::memcpy(&out, &all, sizeof out);
    return out;
}
#endif

double thread_s() {
    timespec time;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
    return double(time.tv_sec) + 1e-9 * double(time.tv_nsec);
}

}  // namespace

extern "C" {
// Reads `bytes` once, split across the threads. out: [threads], which keeps the reads from being optimised away.
void paceline_stream(const void* at, long bytes, uint64_t* out, long threads) {
    const long lines = bytes / long(sizeof(Line));
#pragma omp parallel for schedule(static) num_threads(threads)
    for (long t = 0; t < threads; t++) {
        const long begin = lines * t / threads, end = lines * (t + 1) / threads;
        out[t] = read_through((const Line*)at + begin, end - begin);
    }
}

// Returns FLOP/s summed over the threads. It uses thread CPU time, so other processes do not lower it. out: as above.
double paceline_peak(long rounds, float* out, long threads) {
    double sum = 0;
#pragma omp parallel for schedule(static) num_threads(threads) reduction(+ : sum)
    for (long t = 0; t < threads; t++) {
        const double begin = thread_s();
        out[t] = multiply_and_add(rounds);
        sum += double(OPERATIONS) * CHAINS * double(rounds) / (thread_s() - begin);
    }
    return sum;
}
}
