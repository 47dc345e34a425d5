"""The environment and the arguments with which vLLM's CUDA wheel runs on a CPU."""

CPU_ENV = {
    "VLLM_TARGET_DEVICE": "cpu",
    "CUDA_VISIBLE_DEVICES": "",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",  # by default each tensor-parallel rank needs a NUMA node
    "TRITON_INTERPRET": "1",
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_LOGGING_LEVEL": "WARNING",
}
CPU_ARGS = (
    "--dtype=float32",
    "--enforce-eager",
    '--compilation-config={"custom_ops":["none"]}',
    '--kernel-config={"enable_jit_warmup":false}',
    "--max-model-len=512",
    "--max-num-seqs=8",
    "--kv-cache-memory-bytes=268435456",
)
