// Greedy and Gumbel-max sampling, matching paceline.sampling (noise.py, sampler.py, truncation.py). Noise is generated
// only for vocabulary blocks whose upper bound could win.
//
// Top-k, top-p and min-p keep a prefix of the tokens ranked by logit, so truncation needs no sort. Sample among all
// tokens; if the winner is kept, it is also the winner among the kept tokens. Otherwise no lower-ranked token is kept
// either, so repeat among the tokens ranked above it.
#include <algorithm>
#include <functional>
#include <vector>

#include "kernels.h"

namespace {

constexpr long BLOCK = 128;       // noise.BLOCK
constexpr double MARGIN = 1e-9;   // sampling._MARGIN
constexpr long NOT_FINITE = -1;

// ln x for x > 0, to 1 or 2 ulp, from x = 2^e · m with m near 1 and the series of artanh((m - 1) / (m + 1)).
// The C library's log is not bitwise reproducible across machines.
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

// ln(1 + x) for x in [-1, 1].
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

struct BlockMinimum {
    double value;  // the minimum of a block's exponential variates
    long offset;   // of its token within the block
};

BlockMinimum block_minimum(const Noise& noise, long block) {
    const Words w = noise.words(block, 0);
    const uint64_t bits = (uint64_t(w.a) << 21) | (w.b >> 11);
    const double uniform = std::min((double(bits) + 0.5) * 0x1p-53, 1 - 0x1p-53);  // 1 has no finite exponential
    return {-ln1p(-uniform) / double(BLOCK), long(w.c & (BLOCK - 1))};
}

// A lane mask: each lane is all ones or all zeros.
struct Lanes {
    Ints part[REGISTERS];
};

INLINE Lanes first_lanes(long count) {
    Lanes out;
    FOR_EACH_REGISTER {
        Ints lane;
        for (int j = 0; j < REGISTER; j++) lane[j] = i * REGISTER + j;
        out.part[i] = lane < int32_t(count < LANES ? count : LANES);
    }
    return out;
}

INLINE Vector select_lanes(Lanes lanes, Vector x, float other) {
    FOR_EACH_REGISTER x.part[i] = lanes.part[i] ? x.part[i] : broadcast(other);
    return x;
}

INLINE long count_lanes(Lanes lanes) {
    Ints sum = {};
    FOR_EACH_REGISTER sum -= lanes.part[i];
    long count = 0;
    for (int j = 0; j < REGISTER; j++) count += sum[j];
    return count;
}

// Accumulates a long sum in double precision, pairing lanes i and i + 8.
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

// Finds the maximum logit. Returns false if any is NaN.
template <class T> bool find_max(const T* logits, long count, float& peak) {
    Vector top = vector(-INFINITY);
    Ints has_nan = {};
    for (long i = 0; i < count; i += LANES) {
        const Vector x = mask_lanes(0, count - i, load(logits + i, count - i), -INFINITY);
        for (int r = 0; r < REGISTERS; r++) has_nan |= x.part[r] != x.part[r];
        top = max_lanes(top, x);
    }
    peak = reduce_max(top);
    int32_t any = 0;
    for (int j = 0; j < REGISTER; j++) any |= has_nan[j];
    return any == 0;
}

// The set of tokens ranked above `token`; ties go to the lower id. It compares raw logits, because distinct logits can
// become equal when scaled.
template <class T> struct RankedAbove {
    const T* logits;  // null selects all tokens
    long token;

    // The mask for up to 16 tokens from `first`; `count` tokens remain.
    Lanes lanes(long first, long count) const {
        Lanes out = first_lanes(count);
        if (!logits) return out;
        const Vector x = load(logits + first, count);
        const Lanes lower = first_lanes(token > first ? token - first : 0);
        const Reg own = broadcast(to_float(logits[token]));
        FOR_EACH_REGISTER out.part[i] &= (x.part[i] > own) | ((x.part[i] == own) & lower.part[i]);
        return out;
    }
    bool has(long other) const {
        if (!logits) return true;
        const float x = to_float(logits[other]), own = to_float(logits[token]);
        return x > own || (x == own && other < token);
    }
};

template <class T> struct Race {
    const T* logits;
    long vocab;
    double temperature;
    Noise noise;
    RankedAbove<T> candidates;
    double best = -INFINITY;
    long winner = NOT_FINITE;

    void scan_block(long block, const BlockMinimum& l) {
        each_score(block, l, [&](long token, double score) {
            if (score > best || (score == best && token < winner)) best = score, winner = token;
        });
    }

    template <class Visit> void each_score(long block, const BlockMinimum& l, Visit visit) const {
        const long first = block * BLOCK, end = vocab < first + BLOCK ? vocab : first + BLOCK;
        for (long quad = first; quad < end; quad += 4) {
            const Words w = noise.words(quad / 4, 1);
            const uint32_t words[] = {w.a, w.b, w.c, w.d};
            for (long token = quad; token < quad + 4 && token < end; token++) {
                if (!candidates.has(token)) continue;
                const double uniform = (double(words[token - quad]) + 0.5) * 0x1p-32;
                const double e = token - first == l.offset ? l.value : l.value - ln1p(-uniform);
                visit(token, double(to_float(logits[token])) / temperature - ln(e));
            }
        }
    }
};

// Returns the winner among the candidates. peaks: the maximum candidate logit of each block, or -inf if it has none.
template <class T>
long run_race(const T* logits, long vocab, double temperature, const Noise& noise, const std::vector<float>& peaks,
              RankedAbove<T> candidates) {
    const long blocks = long(peaks.size());
    std::vector<BlockMinimum> minima(blocks);
    std::vector<double> bounds(blocks);
    long first = 0;
    for (long b = 0; b < blocks; b++) {
        minima[b] = block_minimum(noise, b);
        bounds[b] = double(peaks[b]) / temperature - ln(minima[b].value);
        first = bounds[b] > bounds[first] ? b : first;
    }
    Race<T> race{logits, vocab, temperature, noise, candidates};
    race.scan_block(first, minima[first]);
    for (long b = 0; b < blocks; b++) {
        if (b != first && bounds[b] + MARGIN >= race.best) race.scan_block(b, minima[b]);
    }
    return race.winner;
}

struct Options {
    double temperature, top_k, top_p, min_p;

    bool truncates() const { return top_k > 0 || top_p < 1 || min_p > 0; }
};

// Top-k, top-p and min-p truncation of one row.
template <class T> class Truncation {
  public:
    Truncation(const T* logits, long vocab, const Options& o, float top)
        : logits_(logits), vocab_(vocab), o_(o), top_(top) {
        if (o.top_p < 1) compute_weights();
    }

    // Whether a token survives top-k, top-p and min-p, applied in this order as in truncation.py.
    bool keeps(long token) const {
        long count = 0;
        const double mass = sum({logits_, token}, count);
        if (count == 0) return true;
        if (o_.top_k > 0 && double(count) >= o_.top_k) return false;
        if (o_.top_p < 1 && mass >= o_.top_p * total_) return false;
        return o_.min_p <= 0 || (to_float(logits_[token]) - top_) / float(o_.temperature) >= float(ln(o_.min_p));
    }

  private:
    // Returns the total weight of the higher-ranked tokens, and adds their number to `count`.
    double sum(const RankedAbove<T>& candidates, long& count) const {
        Sums sums;
        for (long i = 0; i < vocab_; i += LANES) {
            const Lanes lanes = candidates.lanes(i, vocab_ - i);
            const long found = count_lanes(lanes);
            count += found;
            if (found && !weights_.empty()) sums.add(select_lanes(lanes, load(&weights_[i], vocab_ - i), 0));
        }
        return sums.total();
    }

    // Computes the weights e^((x - top) / temperature) and their total over the tokens that top-k keeps.
    void compute_weights() {
        const Vector top = vector(top_), divisor = vector(float(o_.temperature));
        weights_.resize(vocab_);
        Sums sums;
        for (long i = 0; i < vocab_; i += LANES) {
            const Vector weight = exp((load(logits_ + i, vocab_ - i) - top) / divisor);
            store(&weights_[i], vocab_ - i, weight);
            sums.add(mask_lanes(0, vocab_ - i, weight, 0));
        }
        total_ = sums.total();
        if (o_.top_k <= 0 || o_.top_k >= double(vocab_)) return;
        const long top_k = long(o_.top_k);
        std::vector<float> sorted = weights_;
        std::nth_element(sorted.begin(), sorted.begin() + top_k - 1, sorted.end(), std::greater<float>());
        const float threshold = sorted[top_k - 1];
        total_ = 0;
        long above = 0;
        for (const float weight : weights_)
            if (weight > threshold) total_ += weight, above++;
        total_ += double(top_k - above) * double(threshold);
    }

    const T* logits_;
    long vocab_;
    Options o_;
    float top_;  // the largest logit
    std::vector<float> weights_;
    double total_ = 0;
};

template <class T> long draw_truncated(const T* logits, long vocab, const Options& o, const Noise& noise,
                                 std::vector<float>& peaks, float top) {
    const Truncation<T> truncation(logits, vocab, o, top);
    RankedAbove<T> candidates{nullptr, 0};
    while (true) {
        const long winner = run_race(logits, vocab, o.temperature, noise, peaks, candidates);
        if (winner < 0 || truncation.keeps(winner)) return winner;
        candidates = {logits, winner};
        for (long b = 0; b < long(peaks.size()); b++) {
            const long end = std::min(vocab, (b + 1) * BLOCK);
            Vector left = vector(-INFINITY);
            for (long i = b * BLOCK; i < end; i += LANES)
                left = max_lanes(left, select_lanes(candidates.lanes(i, end - i), load(logits + i, end - i), -INFINITY));
            peaks[b] = reduce_max(left);
        }
    }
}

template <class T> long draw_row(const T* logits, long vocab, const Options& o, const Noise& noise) {
    const long blocks = (vocab + BLOCK - 1) / BLOCK;
    std::vector<float> peaks(blocks);
    float top = -INFINITY;
    for (long b = 0; b < blocks; b++) {
        const long count = vocab - b * BLOCK < BLOCK ? vocab - b * BLOCK : BLOCK;
        if (!find_max(logits + b * BLOCK, count, peaks[b])) return NOT_FINITE;
        top = peaks[b] > top ? peaks[b] : top;
    }
    if (!std::isfinite(top)) return NOT_FINITE;
    if (o.temperature == 0) {
        long token = 0;
        while (peaks[token / BLOCK] != top) token += BLOCK;
        while (to_float(logits[token]) != top) token++;
        return token;
    }
    if (o.truncates()) return draw_truncated(logits, vocab, o, noise, peaks, top);
    return run_race(logits, vocab, o.temperature, noise, peaks, {nullptr, 0});
}

template <class T>
void draw(const T* logits, const int64_t* noise_keys, const double* options, int64_t* tokens, long rows, long vocab,
          long threads) {
    // Without truncation a row takes microseconds, so a few rows finish before another thread could wake up.
    bool parallel = rows > 12;
    for (long r = 1; r < rows; r++) {
        const double* option = options + 4 * r;
        parallel |= option[0] != 0 && Options{option[0], option[1], option[2], option[3]}.truncates();
    }
#pragma omp parallel for schedule(dynamic) num_threads(threads) if (parallel)
    for (long r = 0; r < rows; r++) {
        const EnableDenormals enabled;
        const int64_t* noise_key = noise_keys + 4 * r;
        const double* option = options + 4 * r;
        const Noise noise{uint32_t(noise_key[0]), uint32_t(noise_key[1]), uint32_t(noise_key[2]), uint32_t(noise_key[3])};
        count_work("sampling", vocab, 1, parallel ? ANY_THREAD : THIS_THREAD);
        tokens[r] = draw_row(logits + r * vocab, vocab, {option[0], option[1], option[2], option[3]}, noise);
    }
}

// The softmax probability of the most likely token.
template <class T> double greedy_confidence(const T* logits, long vocab, long token) {
    const Vector top = vector(to_float(logits[token]));
    Vector total = vector(0.0f);
    for (long i = 0; i < vocab; i += LANES)
        total = total + mask_lanes(0, vocab - i, exp_or_zero(load(logits + i, vocab - i) - top), 0);
    return 1.0 / sum(total);
}

// The same over the noisy scores. The target shares the noise, so the margin by which a token won predicts its
// acceptance better than its probability does.
template <class T>
double sampled_confidence(const T* logits, long vocab, long token, double temperature, const Noise& noise) {
    constexpr double NEGLIGIBLE = 4;  // in logits; blocks whose upper bound is this far behind are skipped
    const Race<T> race{logits, vocab, temperature, noise, {nullptr, 0}};
    double own = 0, total = 0;
    race.each_score(token / BLOCK, block_minimum(noise, token / BLOCK), [&](long other, double score) {
        if (other == token) own = score;
    });
    for (long first = 0; first < vocab; first += BLOCK) {
        float peak;
        find_max(logits + first, std::min(BLOCK, vocab - first), peak);
        const BlockMinimum l = block_minimum(noise, first / BLOCK);
        if (double(peak) / temperature - ln(l.value) + NEGLIGIBLE / temperature < own) continue;
        race.each_score(first / BLOCK, l, [&](long, double score) { total += std::exp((score - own) * temperature); });
    }
    return 1 / total;
}

}  // namespace

template <class T>
long draw_draft(const T* logits, long vocab, const int64_t* noise_key, const double* options, double* confidence) {
    const Noise noise{uint32_t(noise_key[0]), uint32_t(noise_key[1]), uint32_t(noise_key[2]), uint32_t(noise_key[3])};
    const long token = draw_row(logits, vocab, {options[0], options[1], options[2], options[3]}, noise);
    if (confidence && token != NOT_FINITE)
        *confidence = options[0] == 0 ? greedy_confidence(logits, vocab, token)
                                      : sampled_confidence(logits, vocab, token, options[0], noise);
    return token;
}

template <class T>
void runners_up(const T* logits, long vocab, long token, const int64_t* noise_key, const double* options, int64_t* tokens,
                double* odds, long count) {
    constexpr double NEGLIGIBLE = 4;  // in logits
    const double temperature = options[0];
    const Noise noise{uint32_t(noise_key[0]), uint32_t(noise_key[1]), uint32_t(noise_key[2]), uint32_t(noise_key[3])};
    const Race<T> race{logits, vocab, temperature, noise, {nullptr, 0}};
    // Visits a block's noisy scores in units of logits, unless none can exceed `floor`.
    const auto each_score = [&](long block, double floor, auto visit) {
        const long first = block * BLOCK, size = std::min(BLOCK, vocab - first);
        float peak;
        find_max(logits + first, size, peak);
        if (temperature == 0) {
            for (long i = first; peak > floor && i < first + size; i++) visit(i, double(to_float(logits[i])));
        } else if (const BlockMinimum l = block_minimum(noise, block); peak - temperature * ln(l.value) > floor) {
            race.each_score(block, l, [&](long other, double score) { visit(other, score * temperature); });
        }
    };
    double own = 0, *best = odds;  // scores, until they are converted at the end
    each_score(token / BLOCK, -INFINITY, [&](long other, double score) { own = other == token ? score : own; });
    std::fill_n(best, count, own - NEGLIGIBLE);
    std::fill_n(tokens, count, token);
    for (long block = 0; block * BLOCK < vocab; block++)
        each_score(block, best[count - 1], [&](int64_t other, double score) {
            if (other == token || score > own) return;  // a higher score lost to top-k, top-p or min-p
            for (long i = 0; i < count && score > best[count - 1]; i++)
                if (score > best[i]) std::swap(score, best[i]), std::swap(other, tokens[i]);
        });
    for (long i = 0; i < count; i++) odds[i] = tokens[i] == token ? 0 : std::exp(best[i] - own);
}

template void runners_up(const float*, long, long, const int64_t*, const double*, int64_t*, double*, long);
template void runners_up(const bf16*, long, long, const int64_t*, const double*, int64_t*, double*, long);
template long draw_draft(const float*, long, const int64_t*, const double*, double*);
template long draw_draft(const bf16*, long, const int64_t*, const double*, double*);

// logits: [rows, vocab]. noise_keys: [rows, 4], the seed's low and high words, the position and the choice.
// options: [rows, 4], temperature, top-k (0 is off), top-p (1 is off) and min-p. Temperature 0 is greedy, with ties going
// to the lower id; any other must not overflow the scaled logits.
// tokens: [rows], -1 where the logits contain NaN or have no finite maximum.
extern "C" void paceline_draw_float32(const float* logits, const int64_t* noise_keys, const double* options,
                                      int64_t* tokens, long rows, long vocab, long threads) {
    draw(logits, noise_keys, options, tokens, rows, vocab, threads);
}

extern "C" void paceline_draw_bfloat16(const bf16* logits, const int64_t* noise_keys, const double* options,
                                       int64_t* tokens, long rows, long vocab, long threads) {
    draw(logits, noise_keys, options, tokens, rows, vocab, threads);
}
