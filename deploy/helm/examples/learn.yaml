# The demo model's drafter learns from the traffic of one tenant. The StorageClass must support ReadWriteMany.
pool:
  drafter: {checkpoint: /opt/paceline/drafters/SmolLM2-135M-Instruct-dspark}
learn:
  enabled: true
  storageClass: nfs
  config: {tenants: [support]}
