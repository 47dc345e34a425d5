"""Plain vLLM's top-k and top-p, by its own torch version. The Triton kernel fails under the interpreter."""


def install():
    from vllm.v1.sample.ops import topk_topp_sampler as ops

    ops.HAS_TRITON = False
    ops.apply_top_k_top_p_cpu = ops.apply_top_k_top_p_pytorch
