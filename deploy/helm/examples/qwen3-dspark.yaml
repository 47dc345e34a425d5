# Qwen3-8B on vLLM with a DSpark drafter, on slices of a GPU (MIG), behind an inference gateway. The first pod fetches
# the target into the claim `models`, which must already contain the drafter. This example has not run on a GPU.
pool:
  model: Qwen/Qwen3-8B
  drafter: {kind: dspark, checkpoint: /models/Qwen3-8B-dspark}
  models: {claim: models}
  resources: {requests: {cpu: "4", memory: 24Gi}, limits: {memory: 24Gi}}
verifiers:
  main:
    device: nvidia.com/mig-3g.40gb
    scaling: {owner: hpa, min: 2, max: 6}
    config:
      engine: {name: vllm, vllm: {args: [--max-model-len=32768, --gpu-memory-utilization=0.9]}}
drafts:
  main: {device: nvidia.com/mig-1g.10gb}  # with learn.enabled, take 20 GB: two versions load beside the drafter
router:
  config: {vllm_metrics: within}  # endpoint pickers read vLLM's metric names
blobs: {gib: 512, shared: true}
monitoring: {enabled: true}
gateway: {parentRefs: [{name: inference}], endpointPicker: endpoint-picker}
