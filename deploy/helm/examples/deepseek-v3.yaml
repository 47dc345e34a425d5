# DeepSeek-V3.1 in FP8 on vLLM, over the eight H200s of one node, drafting with its own MTP head. Lookups on CPUs
# take the head's place where they are better. The claim `models` needs room for about 700 GB, which the first pod
# downloads. This example has not run on a GPU.
verifiers:
  main:
    model: deepseek-ai/DeepSeek-V3.1
    models: {claim: models}
    device: nvidia.com/gpu
    nodeSelector: {nvidia.com/gpu.product: NVIDIA-H200}
    tolerations: [{key: nvidia.com/gpu, operator: Exists}]
    resources: {requests: {cpu: "32", memory: 512Gi}, limits: {memory: 512Gi}}
    strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}  # there is no node to spare
    startupSeconds: 7200  # to fingerprint and load the weights, compile, and capture CUDA graphs
    config:
      engine:
        name: vllm
        vllm:
          args: [--tensor-parallel-size=8, --enable-expert-parallel, --max-model-len=65536, --spec-method=mtp]
          num_speculative_tokens: 3  # each draft token activates more experts
drafts:
  main:
    scaling: {replicas: 2}
router:
  waitForWorkersSeconds: 7200
redis: {mode: external, urlSecret: redis}
monitoring: {enabled: true}
