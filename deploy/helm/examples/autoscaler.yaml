# Both pools scaled together; draft workers go while they don't pay. `paceline simulate --values` writes such a file,
# with the profile of your model.
pool:
  scaling: {owner: autoscaler, max: 16}
drafts:
  main:
    scaling: {min: 0}
autoscaler:
  config:
    goals: {ttft_ms: 2000, itl_ms: 75, gpu_hours_per_day: 200, drafts: {gpus: 0.25}}
