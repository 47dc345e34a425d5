"""A one-node Kubernetes cluster with a real kubelet and containerd, in namespaces and cgroups of its own."""
