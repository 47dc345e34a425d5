# One node with 4 CPUs and 12 GiB: the demo model and its drafter, both Redis servers, and Jaeger.
pool:
  drafter: {checkpoint: /opt/paceline/drafters/SmolLM2-135M-Instruct-dspark}
  resources: {requests: {cpu: "1", memory: 3Gi}, limits: {memory: 4Gi}}
  strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
redis: {memoryMib: 512}
jaeger: {enabled: true}
