# Routers on a KubeRay cluster, one per Ray node, scaled by Ray Serve.
router:
  mode: rayservice
  scaling: {min: 2, max: 6}
