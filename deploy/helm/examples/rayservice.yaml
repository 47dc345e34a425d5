# Routers on a Ray cluster that KubeRay runs, one for each node, scaled by Serve.
router:
  mode: rayservice
  scaling: {min: 2, max: 6}
