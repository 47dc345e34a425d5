# Scales both pools together, and removes the draft workers while speculation is not worth their cost.
# It needs only goals, since it takes step times from the running workers.
pool:
  scaling: {owner: autoscaler, max: 16}
drafts:
  main:
    scaling: {min: 0}
autoscaler:
  config:
    goals: {ttft_ms: 2000, itl_ms: 75, gpu_hours_per_day: 200, drafts: {gpus: 0.25}}
