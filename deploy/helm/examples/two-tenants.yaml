# Two teams with one target model each, behind the same routers; requests name their model. The Secret's api-keys.yaml gives
# each team its quota and rate limits, and isolates their prefix caches. Any key may use either model.
# This example has not run on a GPU.
existingSecret: paceline-keys
verifiers:
  main: null
  support:
    model: Qwen/Qwen3-8B
    device: nvidia.com/gpu
    priorityClassName: production
    resources: {requests: {memory: 32Gi}, limits: {memory: 32Gi}}
    config:
      engine: {name: vllm, vllm: {args: [--max-model-len=16384]}}
  research:
    model: meta-llama/Llama-3.1-8B-Instruct
    device: nvidia.com/gpu
    models: {tokenSecret: hugging-face}
    resources: {requests: {memory: 32Gi}, limits: {memory: 32Gi}}
    config:
      engine: {name: vllm, vllm: {args: [--max-model-len=16384]}}
drafts:
  main: {}  # lookup drafters, for both models
  qwen:
    device: nvidia.com/gpu
    config: {engine: {model: Qwen/Qwen3-0.6B}}
tls: {mode: secrets, secretPrefix: paceline-mtls}
ingress: {host: llm.example.com, tlsSecret: llm-example-com}
