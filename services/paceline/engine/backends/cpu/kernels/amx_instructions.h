// The AMX instructions. tests/kernels/amx_model.h has a scalar model with the same interface.
//
// GCC's intrinsics do not declare the memory that they read, so the compiler drops stores to it. The instructions are
// given as bytes, so that an assembler without AMX builds them too; a test disassembles them.
#pragma once

#include <sys/syscall.h>
#include <unistd.h>

#include <cerrno>

namespace amx {

// Asks Linux to let all threads of this process use tiles. Returns 0 or an errno.
inline int request_permission() {
    constexpr long REQUEST_PERMISSION = 0x1023, TILE_DATA = 18;  // ARCH_REQ_XCOMP_PERM, XFEATURE_XTILEDATA
    return syscall(SYS_arch_prctl, REQUEST_PERMISSION, TILE_DATA) ? errno : 0;
}

inline void ldtilecfg(const void* config) { asm volatile(".byte 0xC4, 0xE2, 0x78, 0x49, 0" : : "a"(config) : "memory"); }
inline void sttilecfg(void* config) { asm volatile(".byte 0xC4, 0xE2, 0x79, 0x49, 0" : : "a"(config) : "memory"); }

template <int PREFIX, int TILE> inline void memory_instruction(const void* at, long stride) {
    asm volatile(".byte 0xC4, 0xE2, %c0, 0x4B, %c1, 0x10" : : "i"(PREFIX), "i"(TILE << 3 | 4), "a"(at), "d"(stride) : "memory");
}

template <int PREFIX, int OPCODE, int C, int A = 0, int B = 0> inline void register_instruction() {
    asm volatile(".byte 0xC4, 0xE2, %c0, %c1, %c2" : : "i"(PREFIX ^ B << 3), "i"(OPCODE), "i"(0xC0 | C << 3 | A) : "memory");
}

template <int TILE> inline void tilezero() { register_instruction<0x7B, 0x49, TILE>(); }
template <int TILE> inline void tileloadd(const void* at, long stride) { memory_instruction<0x7B, TILE>(at, stride); }
// With the hint not to keep the data in the L1 cache.
template <int TILE> inline void tileloaddt1(const void* at, long stride) { memory_instruction<0x79, TILE>(at, stride); }
template <int TILE> inline void tilestored(void* at, long stride) { memory_instruction<0x7A, TILE>(at, stride); }
// float32 C [m][n] += bfloat16 A [m][k] · bfloat16 B [k / 2][n][2].
template <int C, int A, int B> inline void tdpbf16ps() { register_instruction<0x7A, 0x5C, C, A, B>(); }
// int32 C [m][n] += int8 A [m][k] · uint8 B [k / 4][n][4].
template <int C, int A, int B> inline void tdpbsud() { register_instruction<0x7A, 0x5E, C, A, B>(); }

}  // namespace amx
