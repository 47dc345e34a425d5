"""Agents' traffic on a simulated GPU, through Paceline and through `vllm serve`."""
