// What a machine can do at most: read memory, multiply and add in registers. Nothing here is the engine's.
//
// Everything runs on all threads at once, and takes the seconds from the moment when all of them are there to the
// moment when the last is done. These are the threads of torch and of the kernels, left where the system puts them, so
// that what is compared has the same to contend with.
#include <omp.h>
#include <sys/mman.h>

#include <chrono>
#include <cstdint>
#include <cstring>

#if defined(__x86_64__)
#include <immintrin.h>
#define UNKNOWN(vector) asm volatile("" : "+x"(vector))  // to the compiler, which may expect nothing of it any more
#elif defined(__aarch64__)
#include <arm_neon.h>
#define UNKNOWN(vector) asm volatile("" : "+w"(vector))
#endif

namespace {

volatile uint64_t sink;  // sums go here, or the compiler would leave the reading out

template <class Work>  // of the number of this thread
double seconds(int threads, Work work) {
    using clock = std::chrono::steady_clock;
    clock::time_point begin;
#pragma omp parallel num_threads(threads)
    {
#pragma omp barrier
#pragma omp master
        begin = clock::now();
#pragma omp barrier
        work(omp_get_thread_num());
    }
    return std::chrono::duration<double>(clock::now() - begin).count();
}

// Reading: each thread a part of its own, as several streams in turn.

using Line = uint64_t __attribute__((vector_size(64)));
constexpr long BURST = 4;  // lines of a stream until it is the next one's turn

template <int STREAMS>
void read(const Line* lines, long count) {
    Line sums[STREAMS] = {};
    const long each = count / STREAMS;
    for (long i = 0; i < each; i += BURST)
        for (int stream = 0; stream < STREAMS; stream++)
            for (long line = i; line < i + BURST; line++) sums[stream] ^= lines[stream * each + line];
    for (const Line& sum : sums) sink = sum[0] ^ sum[1] ^ sum[2] ^ sum[3] ^ sum[4] ^ sum[5] ^ sum[6] ^ sum[7];
}

// Arithmetic: chains that don't wait for each other, as many as units times the cycles a result takes, and some more.

#if defined(__aarch64__)
constexpr int CHAINS = 20;  // for four units and four cycles, in 32 registers
#else
constexpr int CHAINS = 12;  // for two units and five cycles, in 16 registers
#endif

alignas(64) const uint16_t OPERANDS[32] = {  // small as bfloat16 and, in pairs, as float32: no sum overflows
    0x3a83, 0xba12, 0x39f1, 0x3a55, 0xba71, 0x3a0d, 0xb9c3, 0x3a3e,
    0x3a29, 0xba4b, 0x39d7, 0x3a66, 0xba05, 0x3a7a, 0x3a17, 0xb9e8,
    0x3a83, 0xba12, 0x39f1, 0x3a55, 0xba71, 0x3a0d, 0xb9c3, 0x3a3e,
    0x3a29, 0xba4b, 0x39d7, 0x3a66, 0xba05, 0x3a7a, 0x3a17, 0xb9e8};

// A function of so many rounds, in each of which every chain's sum becomes `next`: of itself, `x`, and an operand, `a`.
#define PEAK(name, attributes, Sum, Operand, next)                      \
    attributes void name(long rounds) {                                 \
        Sum sums[CHAINS] = {};                                          \
        Operand a;                                                      \
        std::memcpy(&a, OPERANDS, sizeof a);                            \
        for (long round = 0; round < rounds; round++)                   \
            _Pragma("GCC unroll 32") for (int c = 0; c < CHAINS; c++) { \
                UNKNOWN(a);                                             \
                const Sum x = sums[c];                                  \
                sums[c] = next;                                         \
                UNKNOWN(sums[c]);                                       \
            }                                                           \
    }

#if defined(__x86_64__)
#define TARGET(features) __attribute__((noinline, target(features)))
PEAK(scalar, TARGET("fma"), __m128, __m128, _mm_fmadd_ss(a, a, x))
PEAK(avx2, TARGET("avx2,fma"), __m256, __m256, _mm256_fmadd_ps(a, a, x))
PEAK(avx2_int8, TARGET("avx2"), __m256i, __m256i,
     _mm256_add_epi32(x, _mm256_madd_epi16(_mm256_maddubs_epi16(a, a), _mm256_set1_epi16(1))))
PEAK(avx512, TARGET("avx512f"), __m512, __m512, _mm512_fmadd_ps(a, a, x))
PEAK(avx512_bf16, TARGET("avx512f,avx512bf16"), __m512, __m512, _mm512_dpbf16_ps(x, (__m512bh)a, (__m512bh)a))
PEAK(avx512_int8, TARGET("avx512f,avx512vnni"), __m512i, __m512i, _mm512_dpbusd_epi32(x, a, a))
#elif defined(__aarch64__)
PEAK(scalar, __attribute__((noinline)), float, float, __builtin_fmaf(a, a, x))
PEAK(neon, __attribute__((noinline)), float32x4_t, float32x4_t, vfmaq_f32(x, a, a))
#endif

struct Peak {
    const char* name;
    bool here;
    void (*run)(long rounds);
    double operations;  // multiplications and additions of a chain's step
};

const Peak PEAKS[] = {
#if defined(__x86_64__)
    {"scalar", bool(__builtin_cpu_supports("fma")), scalar, 2},
    {"avx2", __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma"), avx2, 16},
    {"avx2 int8", bool(__builtin_cpu_supports("avx2")), avx2_int8, 64},
    {"avx512", bool(__builtin_cpu_supports("avx512f")), avx512, 32},
    {"avx512 bf16", bool(__builtin_cpu_supports("avx512bf16")), avx512_bf16, 64},
    {"avx512 int8", bool(__builtin_cpu_supports("avx512vnni")), avx512_int8, 128},
#elif defined(__aarch64__)
    {"scalar", true, scalar, 2},
    {"neon", true, neon, 8},
#endif
    {nullptr, false, nullptr, 0},
};

}  // namespace

// The name of a peak; empty if this processor lacks the instructions, null past the last.
extern "C" const char* probe_name(long index) {
    const Peak& peak = PEAKS[index];
    return peak.name && !peak.here ? "" : peak.name;
}

// Operations of one round on one thread.
extern "C" double probe_operations(long index) { return PEAKS[index].operations * CHAINS; }

// Seconds of so many rounds on every thread.
extern "C" double probe_compute(long index, long rounds, long threads) {
    return seconds(threads, [&](int) { PEAKS[index].run(rounds); });
}

// Seconds of reading some room once. `bytes`: a multiple of 2048 for every thread; each reads 1 or 8 streams.
extern "C" double probe_read(const void* room, long bytes, long streams, long threads) {
    const long each = bytes / long(sizeof(Line)) / threads;
    return seconds(threads, [&](int thread) {
        const Line* part = (const Line*)room + thread * each;
        streams == 8 ? read<8>(part, each) : read<1>(part, each);
    });
}

// Room for reading, never to be given back; in huge pages if asked for and to be had. Null if there is none.
extern "C" void* probe_room(long bytes, long huge) {
    constexpr long HUGE_PAGE = 2 << 20;
    void* room = mmap(nullptr, bytes + HUGE_PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (room == MAP_FAILED) return nullptr;
    void* aligned = (void*)(((uintptr_t)room + HUGE_PAGE - 1) / HUGE_PAGE * HUGE_PAGE);
    madvise(aligned, bytes, huge ? MADV_HUGEPAGE : MADV_NOHUGEPAGE);
    std::memset(aligned, 1, bytes);
    return aligned;
}
