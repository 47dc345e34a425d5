# One node with 4 CPUs and 12 GiB: the demo model and its drafter, Redis, and Jaeger.
pool:
  drafter: {checkpoint: /opt/paceline/drafters/SmolLM2-135M-Instruct-dspark}
  resources: {requests: {cpu: "1", memory: 3Gi}, limits: {memory: 4Gi}}
  strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
redis: {mode: trial, memoryMib: 512}
jaeger: {enabled: true}
