// A token per row: the likeliest, or one drawn from softmax(logits / temperature), cut or whole, by the race of
// paceline.sampling (noise.py, sampler.py, truncation.py), looking only into blocks that can hold the winner.
//
// What top-k, top-p and min-p leave is a beginning of the tokens by likelihood. So a race is run among all; if its winner
// is left over, it is the winner among those that are; if not, neither are the tokens behind it, and the race is run
// again among those before it. Nothing is sorted.
#include <algorithm>
#include <functional>
#include <vector>

#include "kernels.h"

namespace {

constexpr long BLOCK = 128;       // noise.BLOCK
constexpr double MARGIN = 1e-9;   // sampling._MARGIN
constexpr long NOT_FINITE = -1;

// ln x for x > 0, by x = 2^e · m with m about 1 and the series of artanh((m - 1) / (m + 1)); to about one unit in the last
// place or two. The C library's own differs from machine to machine in that place.
double ln(double x) {
    if (!(x < INFINITY)) return x;
    if (x == 0) return -INFINITY;
    if (x < 0x1p-1022) return ln(x * 0x1p64) - 64 * 0x1.62e42fefa39efp-1;  // a denormal number
    uint64_t bits;
    std::memcpy(&bits, &x, sizeof bits);
    int exponent = int(bits >> 52) - 1023;
    bits = (bits & 0xFFFFFFFFFFFFF) | 0x3FF0000000000000;
    double m;
    std::memcpy(&m, &bits, sizeof m);
    if (m > 1.4142135623730951) m *= 0.5, exponent++;
    const double s = (m - 1) / (m + 1), z = s * s;
    double series = 1.0 / 23;
    for (int odd = 21; odd >= 3; odd -= 2) series = series * z + 1.0 / odd;
    const double part = 2 * s + 2 * s * z * series;
    return exponent * 0x1.62e42fefa38p-1 + (part + exponent * 0x1.ef35793c7673p-45);  // ln 2 in two parts
}

// ln(1 + x) for x of -1 to 1.
double ln1p(double x) {
    const double sum = 1 + x;
    if (sum == 1) return x;
    return sum > 0 ? ln(sum) + (x - (sum - 1)) / sum : -INFINITY;
}

struct Words {
    uint32_t a, b, c, d;
};

// Philox 4×32-10 (Salmon et al., SC 2011).
Words philox(Words w, uint32_t k0, uint32_t k1) {
    for (int round = 0; round < 10; round++) {
        const uint64_t first = uint64_t(w.a) * 0xD2511F53u, second = uint64_t(w.c) * 0xCD9E8D57u;
        w = {uint32_t(second >> 32) ^ w.b ^ k0, uint32_t(second), uint32_t(first >> 32) ^ w.d ^ k1, uint32_t(first)};
        k0 += 0x9E3779B9u;
        k1 += 0xBB67AE85u;
    }
    return w;
}

// The noise of one row, in the target's stream.
struct Noise {
    uint32_t k0, k1, position, choice;

    Words words(long index, uint32_t level) const { return philox({uint32_t(index), position, choice, level}, k0, k1); }
};

struct Least {
    double value;  // of a block's exponentials
    long offset;   // which token has it
};

Least least(const Noise& noise, long block) {
    const Words w = noise.words(block, 0);
    const uint64_t bits = (uint64_t(w.a) << 21) | (w.b >> 11);
    const double uniform = std::min((double(bits) + 0.5) * 0x1p-53, 1 - 0x1p-53);  // 1 has no finite exponential
    return {-ln1p(-uniform) / double(BLOCK), long(w.c & (BLOCK - 1))};
}

// For each lane of a vector: all bits set, or none.
struct Lanes {
    Ints part[REGISTERS];
};

// The first `count` lanes.
INLINE Lanes first_lanes(long count) {
    Lanes out;
    EACH {
        Ints lane;
        for (int j = 0; j < REGISTER; j++) lane[j] = i * REGISTER + j;
        out.part[i] = lane < int32_t(count < LANES ? count : LANES);
    }
    return out;
}

INLINE Vector chosen(Lanes lanes, Vector x, float other) {
    EACH x.part[i] = lanes.part[i] ? x.part[i] : spread(other);
    return x;
}

INLINE long counted(Lanes lanes) {
    Ints sum = {};
    EACH sum -= lanes.part[i];
    long count = 0;
    for (int j = 0; j < REGISTER; j++) count += sum[j];
    return count;
}

// Sums of many numbers: lanes i and i + 8 together, in double.
struct Sums {
    double part[LANES / 2] = {};

    void add(Vector x) {
        float lanes[LANES];
        store(lanes, x);
        for (int i = 0; i < LANES / 2; i++) part[i] += double(lanes[i]) + double(lanes[i + LANES / 2]);
    }
    double total() const {
        double left[LANES / 2];
        std::memcpy(left, part, sizeof left);
        for (int step = LANES / 4; step > 0; step /= 2)
            for (int i = 0; i < step; i++) left[i] += left[i + step];
        return left[0];
    }
};

// The largest of some logits; false if one is NaN.
template <class T> bool peak_of(const T* logits, long count, float& peak) {
    Vector top = vector(-INFINITY);
    Ints broken = {};
    for (long i = 0; i < count; i += LANES) {
        const Vector x = between(0, count - i, load(logits + i, count - i), -INFINITY);
        for (int r = 0; r < REGISTERS; r++) broken |= x.part[r] != x.part[r];
        top = larger(top, x);
    }
    peak = most(top);
    int32_t any = 0;
    for (int j = 0; j < REGISTER; j++) any |= broken[j];
    return any == 0;
}

// Tokens by likelihood, the lowest of equals first; those before one of them. By the logits themselves: different ones
// can be the same once they are scaled.
template <class T> struct Before {
    const T* logits;  // null: all tokens
    long token;

    // Of 16 tokens, of which there are `count`.
    Lanes lanes(long first, long count) const {
        Lanes out = first_lanes(count);
        if (!logits) return out;
        const Vector x = load(logits + first, count);
        const Lanes lower = first_lanes(token > first ? token - first : 0);
        const Reg own = spread(widened(logits[token]));
        EACH out.part[i] &= (x.part[i] > own) | ((x.part[i] == own) & lower.part[i]);
        return out;
    }
    bool has(long other) const {
        if (!logits) return true;
        const float x = widened(logits[other]), own = widened(logits[token]);
        return x > own || (x == own && other < token);
    }
};

template <class T> struct Race {
    const T* logits;
    long vocab;
    double temperature;
    Noise noise;
    Before<T> before;
    double best = -INFINITY;
    long winner = NOT_FINITE;

    void look(long block, const Least& l) {
        each_score(block, l, [&](long token, double score) {
            if (score > best || (score == best && token < winner)) best = score, winner = token;
        });
    }

    template <class Visit> void each_score(long block, const Least& l, Visit visit) const {
        const long first = block * BLOCK, end = vocab < first + BLOCK ? vocab : first + BLOCK;
        for (long quad = first; quad < end; quad += 4) {
            const Words w = noise.words(quad / 4, 1);
            const uint32_t words[] = {w.a, w.b, w.c, w.d};
            for (long token = quad; token < quad + 4 && token < end; token++) {
                if (!before.has(token)) continue;
                const double uniform = (double(words[token - quad]) + 0.5) * 0x1p-32;
                const double e = token - first == l.offset ? l.value : l.value - ln1p(-uniform);
                visit(token, double(widened(logits[token])) / temperature - ln(e));
            }
        }
    }
};

// The winner among the tokens before another. peaks: the largest logit of each block's, -inf of blocks that have none.
template <class T>
long race_for(const T* logits, long vocab, double temperature, const Noise& noise, const std::vector<float>& peaks,
              Before<T> before) {
    const long blocks = long(peaks.size());
    std::vector<Least> minima(blocks);
    std::vector<double> bounds(blocks);
    long first = 0;
    for (long b = 0; b < blocks; b++) {
        minima[b] = least(noise, b);
        bounds[b] = double(peaks[b]) / temperature - ln(minima[b].value);
        first = bounds[b] > bounds[first] ? b : first;
    }
    Race<T> race{logits, vocab, temperature, noise, before};
    race.look(first, minima[first]);
    for (long b = 0; b < blocks; b++) {
        if (b != first && bounds[b] + MARGIN >= race.best) race.look(b, minima[b]);
    }
    return race.winner;
}

struct Options {
    double temperature, top_k, top_p, min_p;

    bool cut() const { return top_k > 0 || top_p < 1 || min_p > 0; }
};

// What a row's options leave of its vocabulary.
template <class T> class Cut {
  public:
    Cut(const T* logits, long vocab, const Options& o, float top) : logits_(logits), vocab_(vocab), o_(o), top_(top) {
        if (o.top_p < 1) weigh();
    }

    // Whether a token is left by top-k, top-p and min-p, in this order: see truncation.py.
    bool leaves(long token) const {
        long count = 0;
        const double mass = sum({logits_, token}, count);
        if (count == 0) return true;
        if (o_.top_k > 0 && double(count) >= o_.top_k) return false;
        if (o_.top_p < 1 && mass >= o_.top_p * total_) return false;
        return o_.min_p <= 0 || (widened(logits_[token]) - top_) / float(o_.temperature) >= float(ln(o_.min_p));
    }

  private:
    // Of the tokens before one: how many, and their weights' sum.
    double sum(const Before<T>& before, long& count) const {
        Sums sums;
        for (long i = 0; i < vocab_; i += LANES) {
            const Lanes lanes = before.lanes(i, vocab_ - i);
            const long found = counted(lanes);
            count += found;
            if (found && !weights_.empty()) sums.add(chosen(lanes, load(&weights_[i], vocab_ - i), 0));
        }
        return sums.total();
    }

    // Weights e^((x - top) / temperature), and their total: of the whole vocabulary, or of what top-k keeps.
    void weigh() {
        const Vector top = vector(top_), divisor = vector(float(o_.temperature));
        weights_.resize(vocab_);
        Sums sums;
        for (long i = 0; i < vocab_; i += LANES) {
            const Vector weight = exp((load(logits_ + i, vocab_ - i) - top) / divisor);
            store(&weights_[i], vocab_ - i, weight);
            sums.add(between(0, vocab_ - i, weight, 0));
        }
        total_ = sums.total();
        if (o_.top_k <= 0 || o_.top_k >= double(vocab_)) return;
        const long top_k = long(o_.top_k);
        std::vector<float> sorted = weights_;
        std::nth_element(sorted.begin(), sorted.begin() + top_k - 1, sorted.end(), std::greater<float>());
        const float least = sorted[top_k - 1];
        total_ = 0;
        long above = 0;
        for (const float weight : weights_)
            if (weight > least) total_ += weight, above++;
        total_ += double(top_k - above) * double(least);
    }

    const T* logits_;
    long vocab_;
    Options o_;
    float top_;  // the largest logit
    std::vector<float> weights_;
    double total_ = 0;
};

template <class T> long draw_cut(const T* logits, long vocab, const Options& o, const Noise& noise,
                                 std::vector<float>& peaks, float top) {
    const Cut<T> cut(logits, vocab, o, top);
    Before<T> before{nullptr, 0};
    while (true) {
        const long winner = race_for(logits, vocab, o.temperature, noise, peaks, before);
        if (winner < 0 || cut.leaves(winner)) return winner;
        before = {logits, winner};
        for (long b = 0; b < long(peaks.size()); b++) {
            const long end = std::min(vocab, (b + 1) * BLOCK);
            Vector left = vector(-INFINITY);
            for (long i = b * BLOCK; i < end; i += LANES)
                left = larger(left, chosen(before.lanes(i, end - i), load(logits + i, end - i), -INFINITY));
            peaks[b] = most(left);
        }
    }
}

template <class T> long draw_row(const T* logits, long vocab, const Options& o, const Noise& noise) {
    const long blocks = (vocab + BLOCK - 1) / BLOCK;
    std::vector<float> peaks(blocks);
    float top = -INFINITY;
    for (long b = 0; b < blocks; b++) {
        const long count = vocab - b * BLOCK < BLOCK ? vocab - b * BLOCK : BLOCK;
        if (!peak_of(logits + b * BLOCK, count, peaks[b])) return NOT_FINITE;
        top = peaks[b] > top ? peaks[b] : top;
    }
    if (!std::isfinite(top)) return NOT_FINITE;
    if (o.temperature == 0) {
        long token = 0;
        while (peaks[token / BLOCK] != top) token += BLOCK;
        while (widened(logits[token]) != top) token++;
        return token;
    }
    if (o.cut()) return draw_cut(logits, vocab, o, noise, peaks, top);
    return race_for(logits, vocab, o.temperature, noise, peaks, {nullptr, 0});
}

template <class T>
void draw(const T* logits, const int64_t* places, const double* options, int64_t* tokens, long rows, long vocab,
          long threads) {
    // Without top-k, top-p or min-p a row takes microseconds: a few are done before another thread has woken up.
    bool parallel = rows > 12;
    for (long r = 1; r < rows; r++) {
        const double* option = options + 4 * r;
        parallel |= option[0] != 0 && Options{option[0], option[1], option[2], option[3]}.cut();
    }
#pragma omp parallel for schedule(dynamic) num_threads(threads) if (parallel)
    for (long r = 0; r < rows; r++) {
        const Denormals count;
        const int64_t* place = places + 4 * r;
        const double* option = options + 4 * r;
        const Noise noise{uint32_t(place[0]), uint32_t(place[1]), uint32_t(place[2]), uint32_t(place[3])};
        tokens[r] = draw_row(logits + r * vocab, vocab, {option[0], option[1], option[2], option[3]}, noise);
    }
}

// The softmax probability of the most likely token.
template <class T> double greedy_confidence(const T* logits, long vocab, long token) {
    const Vector top = vector(widened(logits[token]));
    Vector total = vector(0.0f);
    for (long i = 0; i < vocab; i += LANES)
        total = total + between(0, vocab - i, exp_or_zero(load(logits + i, vocab - i) - top), 0);
    return 1.0 / sum(total);
}

// The same over the noisy scores. The target shares the noise, so the margin by which a token won predicts its
// acceptance better than its probability does.
template <class T>
double sampled_confidence(const T* logits, long vocab, long token, double temperature, const Noise& noise) {
    constexpr double NEGLIGIBLE = 4;  // logits: blocks whose best possible score is so far behind are skipped
    const Race<T> race{logits, vocab, temperature, noise, {nullptr, 0}};
    double own = 0, total = 0;
    race.each_score(token / BLOCK, least(noise, token / BLOCK), [&](long other, double score) {
        if (other == token) own = score;
    });
    for (long first = 0; first < vocab; first += BLOCK) {
        float peak;
        peak_of(logits + first, std::min(BLOCK, vocab - first), peak);
        const Least l = least(noise, first / BLOCK);
        if (double(peak) / temperature - ln(l.value) + NEGLIGIBLE / temperature < own) continue;
        race.each_score(first / BLOCK, l, [&](long, double score) { total += std::exp((score - own) * temperature); });
    }
    return 1 / total;
}

}  // namespace

template <class T>
long draw_draft(const T* logits, long vocab, const int64_t* place, const double* options, double* confidence) {
    const Noise noise{uint32_t(place[0]), uint32_t(place[1]), uint32_t(place[2]), uint32_t(place[3])};
    const long token = draw_row(logits, vocab, {options[0], options[1], options[2], options[3]}, noise);
    if (confidence && token != NOT_FINITE)
        *confidence = options[0] == 0 ? greedy_confidence(logits, vocab, token)
                                      : sampled_confidence(logits, vocab, token, options[0], noise);
    return token;
}

template long draw_draft(const float*, long, const int64_t*, const double*, double*);
template long draw_draft(const bf16*, long, const int64_t*, const double*, double*);

// logits: [rows, vocab]; places: [rows, 4], low and high word of the seed, position, choice; tokens: [rows], -1 where
// the logits hold NaN or no finite maximum. options: [rows, 4], temperature, top-k (0 is off), top-p (1 is off), min-p. A
// temperature of 0 takes the likeliest token, the lowest of equals; another must leave logits finite that it divides.
extern "C" void paceline_draw_float32(const float* logits, const int64_t* places, const double* options,
                                      int64_t* tokens, long rows, long vocab, long threads) {
    draw(logits, places, options, tokens, rows, vocab, threads);
}

extern "C" void paceline_draw_bfloat16(const bf16* logits, const int64_t* places, const double* options,
                                       int64_t* tokens, long rows, long vocab, long threads) {
    draw(logits, places, options, tokens, rows, vocab, threads);
}
