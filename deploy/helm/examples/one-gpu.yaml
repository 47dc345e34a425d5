# An 8B model on one GPU of 24 GB or more. The verifier runs vLLM with a published head if that fits, and lookups run on
# CPUs. This example has not run on a GPU.
pool:
  model: Qwen/Qwen3-8B
  device: nvidia.com/gpu
  strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}  # there is no GPU to spare
# Cached prefixes get the host memory that is left of the default 16Gi. `paceline plan` sizes it for a card.
