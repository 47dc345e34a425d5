version: 7
rules:
  - {name: low, signal: acceptance, limit: 0.3, action: cap_k, k: 2}
  - {name: slow, signal: latency, limit: 80, tenant: acme, action: off}
canaries:
  - {candidate: new, incumbent: old, share: 0.25}
