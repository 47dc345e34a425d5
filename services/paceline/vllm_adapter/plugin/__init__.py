"""The speculative method ``paceline`` for plain ``vllm serve``: drafts come from a pool of Paceline draft workers.

    vLLM's step ──▶ speculator ──▶ client ──(event loop thread)──▶ pool ──▶ worker ──gRPC──▶ draft worker

Only ``config`` and ``speculator`` import vLLM. vLLM verifies the drafts itself, so a failing pool only costs speed.
"""
