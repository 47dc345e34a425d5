// Measures peak memory bandwidth and peak multiply-add rates in registers. It shares no code with the engine.
//
// Each measurement runs on all threads, and is timed from a barrier until the last thread finishes. It uses the same
// unpinned OpenMP threads as torch and the kernels, so that all of them see the same contention.
#include <omp.h>
#include <sys/mman.h>

#include <chrono>
#include <cstdint>
#include <cstring>

#if defined(__x86_64__)
#include <cpuid.h>
#include <immintrin.h>
#include <sys/syscall.h>
#include <unistd.h>
#define OPAQUE(vector) asm volatile("" : "+x"(vector))  // stops the compiler from reasoning about the value
#elif defined(__aarch64__)
#include <arm_neon.h>
#include <sys/auxv.h>
#define OPAQUE(vector) asm volatile("" : "+w"(vector))
#endif

namespace {

volatile uint64_t sink;  // keeps the compiler from eliminating the reads

template <class Work>  // called with the thread index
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

// Bandwidth: each thread reads its own part of the buffer, as several interleaved streams.

using Line = uint64_t __attribute__((vector_size(64)));
constexpr long BURST = 4;  // cache lines read from one stream before switching to the next

template <int STREAMS>
void read(const Line* lines, long count) {
    Line sums[STREAMS] = {};
    const long stream_lines = count / STREAMS;
    for (long i = 0; i < stream_lines; i += BURST)
        for (int stream = 0; stream < STREAMS; stream++)
            for (long line = i; line < i + BURST; line++) sums[stream] ^= lines[stream * stream_lines + line];
    for (const Line& sum : sums) sink = sum[0] ^ sum[1] ^ sum[2] ^ sum[3] ^ sum[4] ^ sum[5] ^ sum[6] ^ sum[7];
}

// Arithmetic: independent dependency chains, slightly more than execution units times their latency in cycles.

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

// Defines name(rounds). Each round sets every chain's sum to `next`, an expression of the sum `x` and an operand `a`.
#define PEAK(name, attributes, Sum, Operand, next)                      \
    attributes void name(long rounds) {                                 \
        Sum sums[CHAINS] = {};                                          \
        Operand a;                                                      \
        std::memcpy(&a, OPERANDS, sizeof a);                            \
        for (long round = 0; round < rounds; round++)                   \
            _Pragma("GCC unroll 32") for (int c = 0; c < CHAINS; c++) { \
                OPAQUE(a);                                              \
                const Sum x = sums[c];                                  \
                sums[c] = next;                                         \
                OPAQUE(sums[c]);                                        \
            }                                                           \
    }

#if defined(__x86_64__)
#define TARGET(features) __attribute__((noinline, target(features)))
PEAK(scalar, TARGET("fma"), __m128, __m128, _mm_fmadd_ss(a, a, x))
PEAK(avx2, TARGET("avx2,fma"), __m256, __m256, _mm256_fmadd_ps(a, a, x))
PEAK(avx2_int8, TARGET("avx2"), __m256i, __m256i,
     _mm256_add_epi32(x, _mm256_madd_epi16(_mm256_maddubs_epi16(a, a), _mm256_set1_epi16(1))))
PEAK(avxvnni_int8, TARGET("avx2,avxvnni"), __m256i, __m256i, _mm256_dpbusd_avx_epi32(x, a, a))
PEAK(avx512, TARGET("avx512f"), __m512, __m512, _mm512_fmadd_ps(a, a, x))
PEAK(avx512_bf16, TARGET("avx512f,avx512bf16"), __m512, __m512, _mm512_dpbf16_ps(x, (__m512bh)a, (__m512bh)a))
PEAK(avx512_int8, TARGET("avx512f,avx512vnni"), __m512i, __m512i, _mm512_dpbusd_epi32(x, a, a))
PEAK(avx512bw_int8, TARGET("avx512f,avx512bw"), __m512i, __m512i,
     _mm512_add_epi32(x, _mm512_madd_epi16(_mm512_maddubs_epi16(a, a), _mm512_set1_epi16(1))))

constexpr int AMX_BF16 = 22, AMX_TILE = 24, AMX_INT8 = 25;  // bits of EDX in CPUID leaf 7

// Tile instructions fault unless Linux has granted the process their state.
bool amx_usable(int feature) {
    constexpr int REQUEST_PERMISSION = 0x1023, TILE_DATA = 18;
    unsigned eax, ebx, ecx, edx;
    return __get_cpuid_count(7, 0, &eax, &ebx, &ecx, &edx) && (edx >> AMX_TILE & 1) && (edx >> feature & 1) &&
           syscall(SYS_arch_prctl, REQUEST_PERMISSION, TILE_DATA) == 0;
}

// Tiles 0 to 5 are sums, and 6 and 7 operands. It is assembly because GCC 12's intrinsics hide what memory they read.
template <bool INT8> void amx(long rounds) {
    struct alignas(64) {
        uint8_t palette = 1, reserved[15] = {};
        uint16_t row_bytes[16] = {64, 64, 64, 64, 64, 64, 64, 64};
        uint8_t rows[16] = {16, 16, 16, 16, 16, 16, 16, 16};
    } config;
    asm volatile("ldtilecfg %0" : : "m"(config));  // also zeroes the tiles
    asm volatile("tileloadd (%0,%1,1), %%tmm6\ntileloadd (%0,%1,1), %%tmm7" : : "r"(OPERANDS), "r"(0L) : "memory");
    for (long step = 0; step < rounds * CHAINS; step += 6)
        if (INT8) asm volatile(".irp sum,0,1,2,3,4,5\ntdpbssd %tmm7, %tmm6, %tmm\\sum\n.endr");
        else asm volatile(".irp sum,0,1,2,3,4,5\ntdpbf16ps %tmm7, %tmm6, %tmm\\sum\n.endr");
    asm volatile("tilerelease");
}
#elif defined(__aarch64__)
PEAK(scalar, __attribute__((noinline)), float, float, __builtin_fmaf(a, a, x))
PEAK(neon, __attribute__((noinline)), float32x4_t, float32x4_t, vfmaq_f32(x, a, a))
PEAK(neon_int8, __attribute__((noinline)), int16x8_t, int8x8_t, vmlal_s8(x, a, a))
PEAK(neondot_int8, __attribute__((noinline, target("arch=armv8.2-a+dotprod"))), int32x4_t, int8x16_t, vdotq_s32(x, a, a))
#endif

struct Peak {
    const char* name;
    bool supported;
    void (*run)(long rounds);
    double operations;  // multiplications and additions in one step of a chain
};

const Peak PEAKS[] = {
#if defined(__x86_64__)
    {"scalar", bool(__builtin_cpu_supports("fma")), scalar, 2},
    {"avx2", __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma"), avx2, 16},
    {"avx2 int8", bool(__builtin_cpu_supports("avx2")), avx2_int8, 64},
    {"avxvnni int8", bool(__builtin_cpu_supports("avxvnni")), avxvnni_int8, 64},
    {"avx512", bool(__builtin_cpu_supports("avx512f")), avx512, 32},
    {"avx512 bf16", bool(__builtin_cpu_supports("avx512bf16")), avx512_bf16, 64},
    {"avx512 int8", bool(__builtin_cpu_supports("avx512vnni")), avx512_int8, 128},
    {"avx512bw int8", bool(__builtin_cpu_supports("avx512bw")), avx512bw_int8, 128},
    {"amx bf16", amx_usable(AMX_BF16), amx<false>, 2 * 16 * 16 * 32},
    {"amx int8", amx_usable(AMX_INT8), amx<true>, 2 * 16 * 16 * 64},
#elif defined(__aarch64__)
    {"scalar", true, scalar, 2},
    {"neon", true, neon, 8},
    {"neon int8", true, neon_int8, 16},
    {"neondot int8", bool(getauxval(AT_HWCAP) & HWCAP_ASIMDDP), neondot_int8, 32},
#endif
    {nullptr, false, nullptr, 0},
};

}  // namespace

// Returns a peak's name: empty if this processor lacks its instructions, and null after the last peak.
extern "C" const char* probe_name(long index) {
    const Peak& peak = PEAKS[index];
    return peak.name && !peak.supported ? "" : peak.name;
}

// Returns the operations in one round on one thread.
extern "C" double probe_operations(long index) { return PEAKS[index].operations * CHAINS; }

// Returns the seconds taken to run `rounds` rounds on every thread.
extern "C" double probe_compute(long index, long rounds, long threads) {
    return seconds(threads, [&](int) { PEAKS[index].run(rounds); });
}

// Returns the seconds taken to read a buffer once. `bytes` is a multiple of 2048 * threads; `streams` is 1 or 8.
extern "C" double probe_read(const void* buffer, long bytes, long streams, long threads) {
    const long thread_lines = bytes / long(sizeof(Line)) / threads;
    return seconds(threads, [&](int thread) {
        const Line* part = (const Line*)buffer + thread * thread_lines;
        streams == 8 ? read<8>(part, thread_lines) : read<1>(part, thread_lines);
    });
}

// Allocates a buffer that is never freed, in huge pages if requested and available. Returns null on failure.
extern "C" void* probe_allocate(long bytes, long huge) {
    constexpr long HUGE_PAGE = 2 << 20;
    void* buffer = mmap(nullptr, bytes + HUGE_PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (buffer == MAP_FAILED) return nullptr;
    void* aligned = (void*)(((uintptr_t)buffer + HUGE_PAGE - 1) / HUGE_PAGE * HUGE_PAGE);
    madvise(aligned, bytes, huge ? MADV_HUGEPAGE : MADV_NOHUGEPAGE);
    std::memset(aligned, 1, bytes);
    return aligned;
}
