// Selects RocksDB's CRC32C implementation at run time on x86-64, where RocksDB selects it at compile time.
//
// tools/rocksdb.sh compiles this file instead of util/crc32c.cc, which it includes once for each instruction set, in a namespace
// of its own. The headers come first and the targets are pragmas, not compiler flags: the linker keeps one copy of each inline
// function for the whole program, so those must use only baseline instructions.

#include <nmmintrin.h>
#include <wmmintrin.h>

#include "util/crc32c.h"

// This also includes every header of the file.
#define crc32c crc32c_baseline
#include "util/crc32c.cc"
#undef crc32c

#define PRAGMA(text) _Pragma(#text)
#ifdef __clang__
#define BEGIN_TARGET(features) PRAGMA(clang attribute push(__attribute__((target(features))), apply_to = function))
#define END_TARGET PRAGMA(clang attribute pop)
#else
#define BEGIN_TARGET(features) PRAGMA(GCC push_options) PRAGMA(GCC target(features))
#define END_TARGET PRAGMA(GCC pop_options)
#endif

BEGIN_TARGET("sse4.2")
#define __SSE4_2__ 1
#define crc32c crc32c_sse42
#include "util/crc32c.cc"
#undef crc32c
END_TARGET

BEGIN_TARGET("sse4.2,pclmul")
#define __PCLMUL__ 1
#define crc32c crc32c_pclmul
#include "util/crc32c.cc"
#undef crc32c
END_TARGET

#define FASTEST(function)                                          \
  (!__builtin_cpu_supports("sse4.2")   ? crc32c_baseline::function \
   : !__builtin_cpu_supports("pclmul") ? crc32c_sse42::function    \
                                       : crc32c_pclmul::function)

namespace ROCKSDB_NAMESPACE::crc32c {

std::string IsFastCrc32Supported() { return FASTEST(IsFastCrc32Supported)(); }

uint32_t Extend(uint32_t crc, const char* data, size_t size) { return FASTEST(Extend)(crc, data, size); }

uint32_t Crc32cCombine(uint32_t first, uint32_t second, size_t second_size) {
  return FASTEST(Crc32cCombine)(first, second, second_size);
}

}  // namespace ROCKSDB_NAMESPACE::crc32c
