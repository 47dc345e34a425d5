# Limits, by report and by a figure's label. The first pattern that matches applies, in the direction of the figure's
# bar. A limit fits the command in its report's first line, and --quick ignores it.
#
# Without a limit, a goal (`stats.goal_at_least`) fails nothing, and a condition (`stats.at_least`, `stats.bars`) must
# hold. `make compare` has its own limits, which do not depend on the processor.
#
# Only a headline figure gets a regression limit, which leaves a margin for noise. Do not loosen one to fit a result.
# A figure that depends on the processor has a limit for each one that it was measured on, and one for `other` ones.

# Published figures.

pair_everyday_bf16: &bf16
  "median speedup": 1.31
  "speedup of the slowest *": 0.94

pair_everyday_bf16_speedup: *bf16

pair_everyday_q4_k_m: &q4_k_m
  "median speedup": 1.07
  "speedup of the slowest *": 0.9

pair_everyday_q4_k_m_speedup: *q4_k_m

native_peers_everyday_q4_k_m: &everyday_peers
  "speed as a multiple *": {Intel Skylake: 2.28, AMD Zen 3: 1.51, other: 1.02}  # the peers are faster with VNNI

native_peers_everyday_q4_k_m_skylake: *everyday_peers

native_peers_everyday_q4_k_m_zen3: *everyday_peers

own_head:
  "sampled, speed *": {Intel Skylake: 1.62, AMD Zen 3: 1.16, other: 1.16}
  "greedy, speed *": {Intel Skylake: 1.57, AMD Zen 3: 1.13, other: 1.13}

continuation:
  "exact repeats *": {Intel Skylake: 3.76, AMD Zen 3: 3.14, other: 2.94}
  "near repeats *": 1.29

prefixes:
  "memory *": 0.021
  "redis *": 0.074
  "folder *": 0.1

load_smollm3_3b:
  "1 streams, *": 1.29
  "32 streams, *": 0.95

pace_off:
  "good drafts, 1 at *": 2.15
  "good drafts, 16 at *": 1.5
  "good drafts, 64 at *": 1.02

vllm_pace:
  "1 at a time, *": 0.94
  "16 at a time, *": 0.92
  "64 at a time, *": {AMD Zen 3: 0.93, other: 0.84}  # set against the Python frontend; Zen 3 misses it against Rust

vllm_agents:
  "transcripts, 1 at a time, whole turns *": 1.03

vllm_cache:
  "loss, kill, *": 0.25

# Conditions that are enforced at another value than the printed one.

agent_loop:
  "*, right turns": 3
  "*, lowest cached share *": 0.92

drift:
  "drafter off: *": 0.86

fairness:
  "tool*, p99 gap / alone": 3.87
  "responses, p99 gap / alone": 4.08

gguf_families:
  "qwen3_5_moe, Q4_K_M, *": 0.2
  "qwen3_next, Q4_K_M, *": 0.13
  "qwen3_next, share of equal *": 0.8

learn_shift:
  "share of accepted length *": 0.91

quantised_quality:
  "mean KL divergence of int8": 0.0075
  "mean KL divergence of w8a8": 0.0049
  "mean KL divergence of Q8_0": 0.0045
  "that of int4 *": 0.93

readers:
  "seconds to refuse *": 2.64
  "time for ten times *": 15

soak:  # the heap snapshots, which have no margin, are the check for leaks in our own code
  "router: raylet: growth of memory *": 10  # 1 MB is 8 % of it
  "verifier: growth of descriptors *": 11  # a burst of requests enlarges a pool of Redis connections

tool_scaling:
  "largest ratio": 11.5

traces_load:
  "speed, *": 0.9

# The recorded text depends on the processor, and these limits fit Intel Skylake's. With AMD Zen 5's, the first figure is
# just below its limit, in release 0.5.0 too.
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

ablation_modes:
  "services on one core, 64 streams, *": 0.91
