# Qwen3-4B with a DSpark drafter on slices of a GPU (MIG), behind an inference gateway. The first pod fetches the target
# into the claim `models`, which must already contain the drafter.
pool:
  model: Qwen/Qwen3-4B
  drafter: {kind: dspark, checkpoint: /models/Qwen3-4B-dspark}
  models: {claim: models}
  resources: {requests: {cpu: "4", memory: 24Gi}, limits: {memory: 24Gi}}
verifiers:
  main:
    device: nvidia.com/mig-3g.40gb
    scaling: {owner: hpa, min: 2, max: 6}
    config: {step_tokens: 2048, engine: {kv_tokens: 131072}}
drafts:
  main: {device: nvidia.com/mig-1g.10gb}
router:
  config: {vllm_metrics: within}  # endpoint pickers read vLLM's metric names
blobs: {gib: 512, shared: true}
monitoring: {enabled: true}
gateway: {parentRefs: [{name: inference}], endpointPicker: endpoint-picker}
