# Llama 70B on vLLM, over four H100s per verifier, with an EAGLE-3 drafter on L4s, offline. The claim `models` holds
# the target and the drafter written by `paceline drafter import`. This example has not run on a GPU.
pool:
  model: /models/Llama-3.3-70B-Instruct
  drafter: {kind: eagle3, checkpoint: /models/EAGLE3-Llama-3.3-70B}
  models: {claim: models, fetch: false}
  device: nvidia.com/gpu
  tolerations: [{key: nvidia.com/gpu, operator: Exists}]
verifiers:
  main:
    nodeSelector: {nvidia.com/gpu.product: NVIDIA-H100-80GB-HBM3}
    resources: {requests: {cpu: "16", memory: 400Gi}, limits: {memory: 400Gi}}  # mostly for cached prefixes
    scaling: {replicas: 2}
    startupSeconds: 3600  # to fingerprint and load 141 GB, compile, and capture CUDA graphs
    strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}  # there is no GPU to spare
    config:
      engine:
        name: vllm
        vllm:
          args: [--tensor-parallel-size=4, --max-model-len=32768]
          num_speculative_tokens: 4
drafts:
  main:
    nodeSelector: {nvidia.com/gpu.product: NVIDIA-L4}
    resources: {requests: {cpu: "4", memory: 24Gi}, limits: {memory: 24Gi}}
    scaling: {replicas: 2}
router:
  waitForWorkersSeconds: 7200  # both verifiers restart, one after the other
  scaling: {replicas: 2}
tls: {mode: certManager}
redis: {mode: external, urlSecret: redis}
state: {mode: external, urlSecret: state-redis}  # another server, which evicts nothing
blobs: {gib: 2048, storageClass: local-nvme}
monitoring: {enabled: true}
gateway:
  parentRefs: [{name: inference}]
  hostnames: [llm.example.com]
  grpcHostnames: [grpc.llm.example.com]
