# Regression limits, by report and by a figure's label. The first pattern that matches applies, in the direction of the
# figure's goal. Only the limit decides --check. It fits the command in the report's first line; --quick ignores it.
#
# A figure that depends on the processor has a limit for each one that it was measured on, and one for `other` ones.
# A limit starts from that processor's last report, and otherwise from the worst of them, including those in git's
# history. It adds a margin for noise, and is rounded outwards:
#
#   none    counts of right answers
#   2 %     deterministic figures, or one point if they are differences of percentages
#   5 %     sizes, times corrected for drift, and figures that the processor changes only slightly
#   15 %    ratios of times, or less if that is 5 % beyond the worse end of their interval
#   50 %    tail latencies, errors of estimates, and the memory of small processes
#   100 %   absolute times, and the time of a cache hit as a share of a prefill
#
# The limit of a speedup that the docs claim stays above 1 on every processor, whatever the margin.
#
# A figure without an entry must meet its goal. Those are correctness conditions, promised bounds such as the time of a
# failover, and figures that no report has. Tighten a limit when you store a better report. Another kind of processor
# can exceed a limit without any change in the code; `python -m bench compare` does not depend on the processor.

ablation:
  "all deciders, against K = 4, at its best load": 1.16
  "all deciders, against K = 4, at its worst load": 1.02
  "controller, against always waiting, at its best load": 1.02
  "controller, against always waiting, at its worst load": 0.97
  "draft length, against 4 tokens, at its best load": 1.06
  "draft length, against 4 tokens, at its worst load": 0.98
  "prefill policy, against prefilling at once, at its best load": 1.08
  "prefill policy, against prefilling at once, at its worst load": 0.97
  "choice of proposer, against the model alone, at its best load": 1.13
  "choice of proposer, against the model alone, at its worst load": 1

advise_demo:
  "*, error": 0.26
  "*, recommendation *": 0.82

advise_large:
  "*, error": 0.13
  "*, recommendation *": 0.85

advise_small:
  "*, error": 0.26
  "*, recommendation *": 0.77

advise_time:
  "the whole command *": 2.03

agent_loop:
  "*, right turns": 3
  "*, lowest cached share *": 0.92

ahead_pinned:
  "hit rate, greedy": 0.52
  "hit rate at *": 0.46
  "speedup over *": 0.93

ahead_shared:
  "speedup over *": 0.86

ahead_simulated:
  "speedup over serial without *": 1.28
  "speedup over *": 1.34

ablation_modes:
  "services on one core, 64 streams, *": 0.91

audit:
  "token rate, *": 4.5
  "look-up time, *": 1.01
  "CPU time per token, *": 1.1
  "CPU time per token at *": 1.13
  "latency if *": 1.16

autoscale:
  "a day in two hours: cost relative to fixed": 0.88
  "all of mooncake-synthetic.jsonl, shared cache: cost relative to fixed": 1.3
  "all of mooncake-synthetic.jsonl, local caches: cost relative to fixed": 1.47
  "equal bursts: cost relative to fixed": 1.19
  "equal bursts: GPU-hours relative to 0.4.0": 1.03
  "uneven bursts: cost relative to fixed": 1.41
  "long bursts: cost relative to fixed": 1.25

cache:
  "* 1 MiB, *": 0.66
  "* 4 MiB, paceline, sealed, *": 1.3
  "* 4 MiB, *": 1.77
  "longest prefix *, median CPU ms": 2.96
  "locations *, median CPU ms": 7.32

cache_scale:
  "folder recovery, *": 13
  "folder *": 1.2
  "index *": 1.1
  "Redis bytes *": 112
  "verifier's peak memory *": 194
  "opening a target cache *": 13.5
  "choosing and reading *": 3.15

cache_trace:
  "trace alone, points over the LRU": 1.8
  "trace with one-off prompts, points over the LRU": 15
  "documents alone, points over the LRU": 3.5
  "documents with one-off prompts, points over the LRU": 17.2
  "conversations alone, points over the LRU": -1.9
  "conversations with one-off prompts, points over the LRU": 17.6

continuation:
  "exact repeats *": {Intel Skylake: 3.76, AMD Zen 3: 3.14, other: 2.94}
  "near repeats *": 1.29
  "unseen prompts, *": 0.88

conversation_speed:
  "*, speed relative to *": 0.85

cores:
  "bf16, decoding, 1-row step: calculated speedup on 16 cores": 14.7
  "bf16, decoding, 1-row step: calculated speedup on 64 cores": 44.6
  "bf16, verification, 5-row step: calculated speedup on 16 cores": 15
  "bf16, verification, 5-row step: calculated speedup on 64 cores": 48.5
  "bf16, prefill, 128-row step: calculated speedup on 16 cores": 15.5
  "bf16, prefill, 128-row step: calculated speedup on 64 cores": 60.6
  "Q4_K_M, decoding, 1-row step: calculated speedup on 16 cores": 14
  "Q4_K_M, decoding, 1-row step: calculated speedup on 64 cores": 36.5
  "Q4_K_M, verification, 5-row step: calculated speedup on 16 cores": 14.9
  "Q4_K_M, verification, 5-row step: calculated speedup on 64 cores": 43.7
  "Q4_K_M, prefill, 128-row step: calculated speedup on 16 cores": 15.6
  "Q4_K_M, prefill, 128-row step: calculated speedup on 64 cores": 60

draft_head:
  "*, a draft token's share of a step": 0.096

drift:
  "drafter off: *": 0.86

engine:
  "*, matmuls of 1 rows *": 1.34
  "avx2, matmuls of 64 rows *": 1.64
  "avx2, matmuls of 4 rows *": 1.73
  "avx2, matmuls *": 2.53
  "*, matmuls of 16 rows *": 1.82
  "*, matmuls of 64 rows *": 1.5
  "*, matmuls *": 1.48
  "* at 256, step / floor": 1.44
  "* at 2048, step / floor": 1.94

engine_formats:
  "bf16, 1-row step / floor": 1.1
  "bf16, 8-row step / floor": 1.15
  "bf16, 16-row step / floor": 1.49
  "Q8_0, 1-row step / floor": 1.04
  "Q8_0, 8-row step / floor": 1.35
  "Q8_0, 16-row step / floor": 1.93
  # From Q4_0, the worst of the measured formats.
  "*, 1-row step / floor": 1.07
  "*, 8-row step / floor": 2.09
  "*, 16-row step / floor": 2.28

fairness:
  "tool*, p99 gap / alone": 3.87
  "responses, p99 gap / alone": 4.08
  "*, p99 gap / alone": 2.82
  "CPU ms of any rejection": 1.18
  "p99 wall-clock *": 1.16
  "goodput / capacity": 0.85

families_gemma_4_e4b:
  "*, decoding, *": 1.98
  "*, prefill, *": 1.23
  "*, idle memory *": 0.59

families_gpt_oss_20b:
  "*, decoding, *": 1.7
  "*, prefill, *": 3.21
  "*, idle memory *": 0.82

families_qwen3_5_35b_a3b:
  "*, decoding, *": 1.51
  "*, prefill, *": 1.89
  "*, idle memory *": 0.91

families_qwen3_5_4b:
  "*, decoding, *": 1.58
  "*, prefill, *": 2.42
  "*, idle memory *": 1.01

first_run:
  "time relative to *": 0.5
  "longest silence *": 22

gemma:
  "speed as a multiple *": 1.62

gguf_families:
  "qwen3_5_moe, Q4_K_M, *": 0.2
  "qwen3_next, Q4_K_M, *": 0.13
  "qwen3_next, share of equal *": 0.8

learn_shift:
  "accepted length *": 1.52
  "served speed *": 1.34
  "share of accepted length *": 0.91
  "share of speed *": 0.87

load_real:
  "calibration error, *": 0.033
  "* best fixed K (*": 0.78
  "1 streams, * plain": 2.34
  "2 streams, * plain": 1.92
  "4 streams, * plain": 1.69
  "8 streams, * plain": 1.28
  "16 streams, * plain": 0.85
  "32 streams, * plain": 0.87

load_simulated:
  "calibration error, *": 0.047
  "scheduling time *": 0.0083
  "1 streams, * plain": 2.38
  "1 streams, * best fixed K *": 1.18
  "2 streams, * plain": 2.34
  "2 streams, * best fixed K *": 1.18
  "4 streams, * plain": 2.29
  "4 streams, * best fixed K *": 1.15
  "8 streams, * plain": 2.21
  "8 streams, * best fixed K *": 1.13
  "16 streams, * plain": 2.08
  "16 streams, * best fixed K *": 1.09
  "32 streams, * plain": 1.72
  "32 streams, * best fixed K *": 1
  "64 streams, * plain": 1.37
  "64 streams, * best fixed K *": 0.97
  "128 streams, * plain": 1.09
  "128 streams, * best fixed K *": 0.97
  "256 streams, * plain": 0.98
  "256 streams, * best fixed K *": 0.97
  "highest ratio *": 1.18

load_smollm2_360m_instruct_w8a8:
  "1 streams, *": 0.92
  "4 streams, *": 0.91
  "16 streams, *": 0.92
  "32 streams, *": 0.92
  "control, *": 0.022

load_smollm3_3b:
  "1 streams, *": 1.29
  "4 streams, *": 0.95
  "16 streams, *": 0.95
  "32 streams, *": 0.95

lookups:
  "CPU time per output token *": 1.27

native_peers_16bit:
  "idle verifier's MB *": 609
  "short prefill * llama.cpp's": 1.12
  "long prefill * llama.cpp's*": 1.36
  "short prefill * OpenVINO's": 0.89
  "long prefill * OpenVINO's*": 0.8
  "plain decoding *": 1.1
  "default decoding *": 2.31
  "our long prefill *": 0.58
  "gain after *": 0.56

native_peers_8bit:
  "idle verifier's MB *": 598
  "short prefill * llama.cpp's": 3.4
  "long prefill * llama.cpp's*": 2.71
  "short prefill * OpenVINO's": 0.96
  "long prefill * OpenVINO's*": 1.02
  "plain decoding *": 1.11
  "default decoding *": 2.77
  "our long prefill *": 0.61
  "gain after *": 0.57

native_peers_4bit:
  "idle verifier's MB *": 560
  "short prefill * llama.cpp's": 1.9
  "long prefill * llama.cpp's*": 1.38
  "short prefill * OpenVINO's": 1.07
  "long prefill * OpenVINO's*": 1.02
  "plain decoding *": 1.02
  "default decoding *": 1.79
  "our long prefill *": 0.49
  "gain after *": 0.73

native_peers_demo:
  "idle verifier's MB *": 540
  "plain decoding *": 0.69

native_peers_everyday_q4_k_m: &everyday_peers
  "speed as a multiple *": {Intel Skylake: 2.28, AMD Zen 3: 1.51, other: 1.02}  # the peers are faster with VNNI

native_peers_everyday_q4_k_m_skylake: *everyday_peers

own_head:
  "sampled, speed *": {Intel Skylake: 1.62, AMD Zen 3: 1.16, other: 1.16}
  "greedy, speed *": {Intel Skylake: 1.57, AMD Zen 3: 1.13, other: 1.13}
  "time of a round *": 1.08

pace_faults:
  "concurrency 1, *": 0.94
  "concurrency 16, *": 0.9
  "concurrency 64, *": 0.89

pace_guarded:
  "*, guarded / default, *": 0.75

pace_off:
  "good drafts, 1 at *": 2.15
  "good drafts, 16 at *": 1.5
  "good drafts, 64 at *": 1.02
  "useless drafts, 256 at *": 0.86  # single runs range from 0.91 to 1.07
  "*, default / off, *": 0.91

pace_overhead:  # from 1.26 [1.21, 1.32] and 11.8 on Zen 3
  "served step time *": 1.39
  "sessions per message": 10

pace_plain:
  "concurrency 1, speculation off, this / baseline, *": 0.98
  "concurrency 1, *, this / baseline, *": 0.92
  "*, this / baseline, *": 0.86
  "concurrency 1, speculation off, *": 0.88
  "concurrency 1, speculation auto, *": 0.79
  "concurrency 16, speculation off, *": 0.65
  "concurrency 16, speculation auto, *": 0.68
  "concurrency 64, speculation off, *": 0.42
  "concurrency 64, speculation auto, *": 0.36

pace_replayed:
  "first token, *": 1.5
  "memory, *": 1.05
  "CPU per step, router *": 4
  "CPU per step, all services *": 5
  "*, 1 at a time, this / in-engine *": 0.95
  "*, 16 at a time, this / in-engine *": 0.6
  "*, 1 at a time, this / baseline, *": 0.85
  "*, 16 at a time, this / baseline, *": 1.1
  "*, 64 at a time, this / baseline, *": 1.05

pace_serve:
  "HTTP, 16 at a time, *": 1.24
  "HTTP, 64 at a time, *": 0.6

pace_shared:
  "*, shared / own, *": 0.6

pair_auto_chinese:
  "median speedup": 1.19

pair_auto_edit:
  "speedup without prediction": 5.72
  "speedup with prediction": 5.71

pair_auto_first_token:
  "time to first token *": 1.13

pair_auto_greedy:
  "median speedup": 2.06
  "median speedup on chat": 2.01
  "median speedup on code": 2.33
  "median speedup on json": 2.29
  "median speedup on math": 2.21
  "median speedup on stories": 1.78

pair_auto_int4:
  "median speedup": 1.5

pair_auto_translation:
  "* at 500 tokens": 5.32
  "* at 5000 tokens": 2.7

pair_auto_unrelated:
  "median speedup": 1.24

pair_auto_w8a8:
  "median speedup": 1.78

pair_everyday_adapted_20_minutes_q4_k_m:
  "accepted length *": 1.02

pair_everyday_bf16: &bf16
  "2 rows *": 1.24
  "3 rows *": 1.41
  "4 rows *": 1.41
  "median speedup": 1.31
  "speedup of the slowest *": 0.94
  "speed as a multiple of the release's": 0.96
  "speed relative to the last release": 1.01
  "accepted length *": 1.07  # from Q4_K_M

pair_everyday_bf16_speedup: *bf16
pair_everyday_bf16_previous: *bf16
pair_everyday_bf16_avx2: *bf16
pair_everyday_bf16_avx2_speedup: *bf16

pair_everyday_olmo_2_0425_1b_instruct_bf16_accepted:
  "relative accepted length in English": 0.94
  "relative accepted length outside English": 0.99

pair_everyday_olmo_2_0425_1b_instruct_bf16_previous:
  "speed relative to the last release": 1.15

pair_everyday_q4_k_m: &q4_k_m
  "2 rows *": 1.33
  "3 rows *": 1.51
  "4 rows *": 1.54
  "median speedup": 1.07
  "relative error of the estimate": 0.26
  "speedup of the slowest *": 0.9
  "speed as a multiple of the release's": 1.06
  "speed relative to the last release": 1.01
  "accepted length *": 1.07

pair_everyday_q4_k_m_speedup: *q4_k_m
pair_everyday_q4_k_m_previous: *q4_k_m
pair_everyday_q4_k_m_avx2: *q4_k_m
pair_everyday_q4_k_m_avx2_speedup: *q4_k_m

pair_everyday_q4_k_m_accepted:
  "relative accepted length in English": 0.94
  "relative accepted length outside English": 0.99

pair_everyday_smollm2_360m_instruct_bf16:
  "accepted length *": 0.98

pools:
  "mean error of the estimate": 0.061

prefixes:
  "slow *": 1.21
  "memory *": 0.021
  "redis *": 0.074
  "folder *": 0.1
  "cached *": 0.058

pressure:
  "throughput, *": 0.86
  "p99 ITL *": 2.37
  "mean TTFT *": 0.69

quantised_experts:
  "memory read relative to active weights": 1.05

quantised_memory:
  "peak *": 1.33

quantised_q4_0:
  "16 streams *": 3.4

quantised_q4_k_m:
  "16 streams *": 3.06

quantised_q8_0:
  "16 streams *": 3.78

quantised_quality:
  "mean KL divergence of int8": 0.0075
  "mean KL divergence of w8a8": 0.0049
  "mean KL divergence of Q8_0": 0.0045
  "that of int4 *": 0.93

quantised_self:
  "speedup over plain decoding": 1.48

readers:
  "seconds to refuse *": 2.64
  "time for ten times *": 15

sampler:
  "* logits, *": 0.15

segments:
  "*peak memory*": 103

simulator:
  "seconds to simulate *": 34
  "demo, *": 0.2

soak:  # the heap snapshots, which have no margin, are the check for leaks in our own code
  "router: raylet: growth of memory *": 10  # 1 MB is 8 % of it
  "verifier: growth of descriptors *": 11  # a burst of requests enlarges a pool of Redis connections

speedup:
  # A verify step costs more with AVX2: Zen 3 has always given 1.13 to 1.16.
  "median speedup over plain decoding": {Intel Skylake: 1.22, AMD Zen 3: 1.05, other: 1.02}
  "speedup on the worst prompt": 0.87
  "τ of *, mean over sets": 1.79
  "τ of *, minimum over sets": 1.51
  "tokens per target step *": 1.98

start:
  "first start, *": 0.29
  "later start, *": 0.76
  "*longest silence in seconds": 5.75
  "disk of the target, *": 1.08
  "MB of an idle verifier *": 572
  "decoding speed, *": 1.13
  "large file, time per GB *": 0.55
  "large file, peak GB *": 2.54

tool_scaling:
  "largest ratio": 11.5

traces_load:
  "speed, *": 0.9

vllm_agents:
  "transcripts, 1 at a time, a head at 80 %, *": 1.03
  "transcripts, 16 at a time, a head at 80 %, *": 1.01
  "transcripts, * on copied text, *": 0.88

vllm_cache:
  "agents, 8 KiB per token, *": 1.3
  "agents, 32 KiB per token, *": 5.7
  "decoding, *, share of the throughput without tiers": 0.72

vllm_pace:
  "1 at a time, *": 0.94
  "16 at a time, *": 0.92
  "64 at a time, *": {AMD Zen 3: 0.93, other: 0.84}
  "256 at a time, an H100's steps, * with equal chunks": 0.76
