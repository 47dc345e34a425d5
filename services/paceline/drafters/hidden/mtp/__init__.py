"""The multi-token prediction (MTP) head that a checkpoint of Qwen3.5 or Qwen3-Next carries."""
