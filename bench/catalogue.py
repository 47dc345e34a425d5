"""Every benchmark and acceptance run, by the name that ``python -m bench`` and the stored reports use."""

from dataclasses import dataclass
from pathlib import Path

RESULTS = Path(__file__).with_name("results")


@dataclass(frozen=True, slots=True)
class Run:
    module: str
    summary: str
    needs_make: bool = False
    """Whether the run needs programs or packages that ``make bench`` installs."""


GROUPS: dict[str, dict[str, Run]] = {
    "Regressions": {
        "compare": Run("bench.compare", "Kernels, router and whole requests against the last release, in 20 minutes"),
    },
    "Speculation": {
        "pair": Run("bench.speculation.pair", "Speedup of everyday chat with a 3B model", needs_make=True),
        "kinds": Run("bench.speculation.kinds", "Speedup of a 3B model by kind of text", needs_make=True),
        "pools": Run("bench.speculation.pools", "Speed and cost of GPU fleets that share a draft GPU, simulated"),
        "ahead": Run("bench.speculation.ahead", "Hit rate and speedup of drafting during verification"),
        "load": Run("bench.speculation.load", "Speedup of whole requests, by number of streams"),
        "ablation": Run("bench.speculation.ablation", "Gain from each part of the speculation policy, simulated"),
        "advise": Run("bench.speculation.advise", "Speed-ups from `advise` and `eval`, against a client's"),
        "continuation": Run("bench.speculation.continuation", "Speedup from drafting out of earlier responses"),
        "history": Run("bench.speculation.history", "Speed of new questions with and without earlier answers"),
        "lookups": Run(
            "bench.speculation.lookups", "Lookups on agents' transcripts, beside suffix decoding", needs_make=True
        ),
        "learn": Run("bench.speculation.learn", "The drafter learns a new domain from traffic, also under faults"),
    },
    "Engine": {
        "engine": Run("bench.engine.steps", "Matmul and step times against the machine's roofline"),
        "cores": Run("bench.engine.cores", "Largest possible speedups on 16 and 64 cores, calculated"),
        "quantised": Run("bench.engine.quantised", "Quantised models beside llama.cpp", needs_make=True),
        "families": Run("bench.engine.families", "Recent families beside llama.cpp and ik_llama.cpp"),
        "own_head": Run("bench.engine.families.own_head", "Qwen3.5-4B with its MTP head, at an imposed acceptance"),
        "draft_head": Run("bench.engine.draft_head", "Cost of a head's draft token, and accuracy of its shortlist"),
    },
    "Serving": {
        "native_peers": Run("bench.native_peers", "Speed beside llama.cpp and ik_llama.cpp", needs_make=True),
        "gemma": Run("bench.native_peers.gemma", "Plain decoding of the real Gemma 3 270M beside llama.cpp"),
        "pace": Run("bench.serving.pace", "Share of a GPU-like engine's rate that reaches the clients"),
        "vision": Run("bench.serving.vision", "Questions about images with SmolVLM, beside transformers"),
        "response_store": Run(
            "bench.serving.response_store", "The memory and speed that storing responses costs a router"
        ),
        "fairness": Run("bench.serving.fairness", "Tenant shares under overload, and beside the largest requests"),
        "audit": Run("bench.serving.audit", "Audit log throughput, tamper detection and tracing overhead"),
        "readers": Run("bench.readers", "Fuzzing, limits and scaling of the YAML, prompt and trace readers"),
        "start": Run("bench.serving.start", "Start-up time, disk and memory", needs_make=True),
        "first_run": Run("bench.serving.first_run", "`make run` from empty caches"),
    },
    "vLLM engine": {
        "gpu": Run("bench.vllm_engine.gpu", "Correctness on your GPU, and speed beside vLLM", needs_make=True),
        "gpu_steps": Run("bench.vllm_engine.steps", "Estimated step times on GPUs, against published measurements"),
        "vllm_agents": Run("bench.vllm_engine.agents", "Agents beside vllm serve on a simulated GPU", needs_make=True),
        "vllm_cache": Run("bench.vllm_engine.shared_cache", "The shared cache on simulated GPUs", needs_make=True),
        "vllm_pace": Run("bench.vllm_engine.pace", "Throughput beside vllm serve on a simulated GPU", needs_make=True),
        "vllm_runner": Run("bench.vllm_engine.runner_cost", "Host time of vLLM's model runner", needs_make=True),
    },
    "Prefix cache": {
        "cache": Run("bench.cache.transfer", "KV transfer rate and lookup latency with Redis"),
        "prefixes": Run("bench.cache.prefixes", "Time to first token from each cache tier"),
        "conversation": Run("bench.cache.conversation", "Long conversations with sliding windows or recurrent states"),
        "segments": Run("bench.cache.segments", "Crash recovery of the disk tier"),
        "cache_scale": Run("bench.cache.scale", "Look-ups, writes and recovery with the record counts of terabytes"),
    },
    "Scaling": {
        "autoscale": Run("bench.scaling.autoscale", "SLO attainment and GPU-hours against fixed pools and an HPA"),
        "autoscale_hpa": Run("bench.scaling.autoscale_hpa", "An HPA that is set for latency instead of cost"),
        "autoscale_profiles": Run("bench.scaling.autoscale_profiles", "The autoscaler with a missing or wrong profile"),
        "simulator": Run("bench.scaling.simulator", "Accuracy and speed of the cluster simulator"),
    },
    "Acceptance": {
        "exact": Run("tests.acceptance.exact", "Output equals the target's, whatever is drafted"),
        "distribution": Run("tests.acceptance.distribution", "Sampled tokens follow the target's distribution"),
        "deterministic": Run("tests.acceptance.deterministic", "Batching and chunking change no token"),
        "portable": Run("tests.acceptance.portable", "Portable kernel variants generate the same tokens"),
        "pod_limits": Run("tests.acceptance.pod_limits", "The largest prompts and images fit a router's memory limit"),
        "chaos": Run("tests.acceptance.chaos", "No response is lost while processes are killed"),
        "soak": Run("tests.acceptance.soak", "100,000 responses under faults and an upgrade, without loss or leaks"),
        "cache_faults": Run("tests.acceptance.cache_faults", "A failing Redis costs only time"),
        "redis_failover": Run("tests.acceptance.redis_failover", "Writes resume within 5 s of a Redis failover"),
        "hostile": Run("tests.acceptance.hostile", "Malformed and abusive requests affect no other client"),
        "fleet": Run("tests.acceptance.fleet", "No token is lost while a mutual-TLS fleet changes"),
        "autoscale_fleet": Run("tests.acceptance.autoscale_fleet", "The autoscaler follows load on real processes"),
        "spike": Run("tests.acceptance.spike", "A spike on real processes goes as the simulator predicts"),
        "templates": Run("tests.acceptance.templates", "No text is lost in a folder of real chat templates"),
        "drift": Run("tests.acceptance.drift", "Guardrails detect a degraded drafter"),
        "output_fuzz": Run("tests.acceptance.output_fuzz", "Any output parses, and alike however it is streamed"),
        "agent_loop": Run("tests.acceptance.agent_loop", "A real model reasons and calls tools", needs_make=True),
        "tool_formats": Run("tests.acceptance.tool_formats", "Calls that real chat templates render parse back"),
        "tool_scaling": Run("tests.acceptance.tool_scaling", "Parsing a call takes time linear in its length"),
        "clients": Run("tests.acceptance.clients", "Third-party clients work unchanged", needs_make=True),
        "agents": Run("tests.acceptance.agents", "Coding agents edit files, also after a long queue", needs_make=True),
        "traces": Run(
            "tests.acceptance.traces", "Jaeger shows each word's model and why a request was slow", needs_make=True
        ),
        "interchange": Run(
            "tests.acceptance.interchange", "speculators computes our drafters' logits", needs_make=True
        ),
        "vocabularies": Run("tests.acceptance.vocabularies", "GGUF vocabularies give llama.cpp's ids", needs_make=True),
        "gguf_families": Run("tests.acceptance.gguf_families", "GGUF files of recent families give llama.cpp's logits"),
        "arm": Run("tests.acceptance.arm", "Emulated Arm kernels reproduce the recorded bits", needs_make=True),
        "wheel": Run("tests.acceptance.wheel", "A wheel's kernels load without a compiler", needs_make=True),
        "sdk": Run("tests.acceptance.sdk", "The SDK installs in seconds, alone or beside the server", needs_make=True),
        "images": Run("tools.images", "Package sizes and SBOMs of the container images", needs_make=True),
        "images_test": Run("tests.acceptance.images_test", "The built container serves a model", needs_make=True),
        "kubernetes": Run("tests.acceptance.kubernetes", "The chart on a real node, under faults", needs_make=True),
    },
}
RUNS = {name: run for group in GROUPS.values() for name, run in group.items()}


def name_of(module: str) -> str:
    """Return the catalogue name of a module that is running as ``__main__``."""
    return {run.module: name for name, run in RUNS.items()}[module.removesuffix(".__main__")]
