# KEDA scales each pool independently, by its number of sessions.
pool:
  scaling: {owner: keda, max: 16}
router:
  scaling: {owner: keda, min: 2, max: 4, sessions: 150}
monitoring:
  enabled: true
  labels: {release: prometheus}
  prometheusUrl: http://prometheus-operated.monitoring:9090
