// Replays recorded kernel calls and compares the resulting memory bitwise with the recording.
//
//     driver FILE     exits with 0 if all of it is the same, with 1 if not, with 2 if FILE cannot be replayed
//
// FILE is little-endian and unaligned. A text is a u32 length followed by its bytes.
//
//     text                what it is: MAGIC
//     u32 cases, each
//         text            its name
//         u32 buffers, each
//             u64         size in bytes
//             u8          1: size bytes of what it holds before the calls follow; 0: it holds zeros
//             u8          1: size bytes of what it holds after them follow; 0: that does not matter
//         u32 pointers, each
//             u32, u64    buffer and offset where it stands
//             u32, u64    buffer and offset it points to
//         u32 calls, each
//             text        the function
//             u32         arguments, each a letter and 8 bytes: 'i' a long, 'd' a double, 'p' a pointer, buffer and
//                         offset as two u32, '0' no pointer
//
// Calls of a case share its buffers. tests/kernels/record.py writes such files.
#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <functional>
#include <map>
#include <stdexcept>
#include <string>
#include <type_traits>
#include <utility>
#include <vector>

#include "kernels.h"

extern "C" {
struct Decoder;
struct Injected;

#define DECLARED(NAME, T)                                                                                            \
    void paceline_product_##NAME(const T*, const Linear*, const T*, T*, long, long, long, long);                    \
    void paceline_norm_##NAME(const T*, const Norm*, T*, long, long, long);                                         \
    void paceline_gate_##NAME(const T*, T*, long, long, Activation, long);                                          \
    void paceline_soft_cap_##NAME(T*, long, double, long);                                                          \
    void paceline_rotary_##NAME(const int64_t*, const float*, double, T*, T*, long, long);                          \
    void paceline_attend_##NAME(const Layer*, const Step*, const Inputs*);                                          \
    void paceline_recur_##NAME(const Recurrence*, const Step*, const T*, T*);                                       \
    void paceline_experts_##NAME(const Experts*, const T*, const int64_t*, const float*, T*, long, long, long);     \
    void paceline_layers_##NAME(const Decoder*, long, const Step*, T*, const T*, const T*, T*, long);               \
    void paceline_inject_##NAME(const Injected*, long, const Step*, const T*, const T*, const T*, T*, long, long); \
    void paceline_draw_##NAME(const T*, const int64_t*, const double*, int64_t*, long, long, long);

DECLARED(float32, float)
DECLARED(bfloat16, bf16)
}

namespace {

constexpr const char* MAGIC = "recorded calls of paceline's kernels, 1";

struct Buffer {
    std::vector<char> before, after;  // after: empty if it does not matter
};

struct Argument {
    char kind;
    int64_t whole = 0;
    double number = 0;
    void* pointer = nullptr;
};
using Arguments = std::vector<Argument>;

template <class T> T as(const Argument& argument) {
    if constexpr (std::is_pointer_v<T>) {
        if (argument.kind != 'p' && argument.kind != '0') throw std::runtime_error("expected a pointer");
        return T(argument.pointer);
    } else if constexpr (std::is_same_v<T, double>) {
        if (argument.kind != 'd') throw std::runtime_error("expected a double");
        return argument.number;
    } else {
        if (argument.kind != 'i') throw std::runtime_error("expected a long");
        return T(argument.whole);
    }
}

using Function = std::function<void(const Arguments&)>;

template <class... Types, size_t... At> Function taking(void (*function)(Types...), std::index_sequence<At...>) {
    return [function](const Arguments& given) {
        if (given.size() != sizeof...(Types)) throw std::runtime_error("expected another number of arguments");
        function(as<Types>(given[At])...);
    };
}
template <class... Types> Function taking(void (*function)(Types...)) {
    return taking(function, std::index_sequence_for<Types...>());
}

#define BOTH(NAME)                                                                 \
    {"paceline_" #NAME "_float32", taking(paceline_##NAME##_float32)}, {           \
        "paceline_" #NAME "_bfloat16", taking(paceline_##NAME##_bfloat16)          \
    }

const std::map<std::string, Function> FUNCTIONS = {BOTH(product), BOTH(norm),   BOTH(gate),   BOTH(rotary), BOTH(soft_cap),
                                                   BOTH(attend),  BOTH(layers), BOTH(inject), BOTH(draw),
                                                   BOTH(recur),   BOTH(experts)};

class File {
  public:
    explicit File(const char* path) : file_(std::fopen(path, "rb")) {
        if (!file_) throw std::runtime_error("cannot open it");
    }
    ~File() { std::fclose(file_); }

    template <class T> T next() {
        T out;
        read(&out, sizeof out);
        return out;
    }
    std::vector<char> bytes(uint64_t size) {
        std::vector<char> out(size);
        read(out.data(), size);
        return out;
    }
    std::string text() {
        const std::vector<char> out = bytes(next<uint32_t>());
        return {out.begin(), out.end()};
    }

  private:
    void read(void* to, size_t size) {
        if (std::fread(to, 1, size, file_) != size) throw std::runtime_error("it ends too soon");
    }
    std::FILE* file_;
};

// One case in memory, where buffers begin at cache lines as tensors do.
class Case {
  public:
    explicit Case(File& file) : name(file.text()) {
        for (uint32_t left = file.next<uint32_t>(); left > 0; left--) {
            const uint64_t size = file.next<uint64_t>();
            const bool given = file.next<uint8_t>(), checked = file.next<uint8_t>();
            std::vector<char> before = given ? file.bytes(size) : std::vector<char>(size);
            after_.push_back(checked ? file.bytes(size) : std::vector<char>());
            memory_.push_back((char*)std::aligned_alloc(64, (size + 127) / 64 * 64));
            std::copy(before.begin(), before.end(), memory_.back());
        }
        for (uint32_t left = file.next<uint32_t>(); left > 0; left--) {
            char* at = place(file.next<uint32_t>(), 0) + file.next<uint64_t>();
            char* to = place(file.next<uint32_t>(), 0) + file.next<uint64_t>();
            std::memcpy(at, &to, sizeof to);
        }
        for (uint32_t left = file.next<uint32_t>(); left > 0; left--) call(file);
    }
    Case(const Case&) = delete;
    ~Case() {
        for (char* each : memory_) std::free(each);
    }

    // Counts the bytes that differ from the recording, and adds the number compared to `looked_at`.
    long differing(long& looked_at) const {
        long count = 0;
        for (size_t i = 0; i < memory_.size(); i++) {
            looked_at += long(after_[i].size());
            for (size_t at = 0; at < after_[i].size(); at++) count += memory_[i][at] != after_[i][at];
        }
        return count;
    }

    const std::string name;

  private:
    char* place(uint32_t buffer, uint64_t offset) const { return memory_.at(buffer) + offset; }

    void call(File& file) {
        const std::string name = file.text();
        Arguments arguments(file.next<uint32_t>());
        for (Argument& each : arguments) {
            each.kind = file.next<char>();
            if (each.kind == 'd') {
                each.number = file.next<double>();
            } else if (each.kind == 'p') {
                const uint32_t buffer = file.next<uint32_t>();
                each.pointer = place(buffer, file.next<uint32_t>());
            } else {
                each.whole = file.next<int64_t>();
            }
        }
        const auto found = FUNCTIONS.find(name);
        if (found == FUNCTIONS.end()) throw std::runtime_error("unknown function " + name);
        found->second(arguments);
    }

    std::vector<char*> memory_;
    std::vector<std::vector<char>> after_;
};

int replay(const char* path) {
    File file(path);
    if (file.text() != MAGIC) throw std::runtime_error("expected " + std::string(MAGIC));
    const uint32_t cases = file.next<uint32_t>();
    long differing = 0, looked_at = 0;
    for (uint32_t left = cases; left > 0; left--) {
        const Case each(file);
        const long found = each.differing(looked_at);
        if (found) std::printf("%s: %ld bytes differ\n", each.name.c_str(), found);
        differing += found;
    }
    std::printf("%ld of %ld bytes differ, in %u cases\n", differing, looked_at, cases);
    return differing || !looked_at;
}

}  // namespace

int main(int count, char** arguments) {
    try {
        if (count != 2) throw std::runtime_error("expected one file");
        return replay(arguments[1]);
    } catch (const std::exception& error) {
        std::printf("%s: %s\n", count > 1 ? arguments[1] : arguments[0], error.what());
        return 2;
    }
}
