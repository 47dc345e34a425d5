"""Writes the files of the node's programs, and gives their command lines. Paths are relative to the node's folder."""

import json
import resource
import subprocess
from pathlib import Path

import psutil

from tests.node.isolation import BRIDGE
from tests.node.layout import MEMORY_GIB, MOUNTS, NAME, NAMESPACE, TOOLS, Layout

PAUSE_IMAGE = "localhost/pause:1"


def write_credentials(layout: Layout) -> None:
    """All of Kubernetes' own programs share an administrator's certificate. Pods use their ServiceAccounts."""
    names = f"IP:{layout.address},IP:{layout.api_service_address},DNS:{NAME},DNS:kubernetes.default.svc"
    authority = "-subj /CN=authority -keyout ca.key -out ca.crt -addext keyUsage=critical,keyCertSign"
    administrator = (
        "-subj /O=system:masters/CN=administrator -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key "
        f"-addext basicConstraints=CA:FALSE -addext subjectAltName={names}"
    )
    for options in (authority, administrator):
        command = f"openssl req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 30 {options}"
        subprocess.run(command.split(), check=True, capture_output=True)
    folder = layout.folder
    cluster = {"server": layout.api_url, "certificate-authority": f"{folder}/ca.crt"}
    user = {"client-certificate": f"{folder}/tls.crt", "client-key": f"{folder}/tls.key"}
    kubeconfig = {
        "clusters": [{"name": NAME, "cluster": cluster}],
        "users": [{"name": NAME, "user": user}],
        "contexts": [{"name": NAME, "context": {"cluster": NAME, "user": NAME, "namespace": NAMESPACE}}],
        "current-context": NAME,
    }
    layout.kubeconfig.write_text(json.dumps(kubeconfig))


def containerd(layout: Layout) -> str:
    spec = json.loads(subprocess.check_output(["ctr", "oci", "spec"]))
    del spec["process"]["rlimits"]  # root may lack CAP_SYS_RESOURCE, so nothing asks for more than it inherits
    spec["mounts"] = [mount for mount in spec["mounts"] if mount["destination"] != "/run"] + [
        {"destination": target, "source": str(source), "type": "bind", "options": ["rbind", "ro"]}
        for target, source in MOUNTS.items()
        if source.exists()
    ]
    Path("container.json").write_text(json.dumps(spec))
    addresses = {"type": "host-local", "ranges": [[{"subnet": layout.pod_range}]]}
    bridge = {"type": "bridge", "bridge": BRIDGE, "isDefaultGateway": True, "hairpinMode": True, "ipam": addresses}
    Path("cni").mkdir()
    Path("cni/pods.conflist").write_text(json.dumps({"cniVersion": "1.0.0", "name": BRIDGE, "plugins": [bridge]}))
    Path("containerd.toml").write_text(f"""\
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]  # it would create /opt/containerd

[plugins."io.containerd.grpc.v1.cri"]
disable_apparmor = true
restrict_oom_score_adj = true
sandbox_image = "{PAUSE_IMAGE}"
cni.bin_dir = "{TOOLS}/containerd/usr/lib/cni"
cni.conf_dir = "{layout.folder}/cni"
containerd.runtimes.runc.runtime_type = "io.containerd.runc.v2"
containerd.runtimes.runc.base_runtime_spec = "{layout.folder}/container.json"
""")
    return "containerd --config=containerd.toml"


def etcd() -> str:
    return "etcd --data-dir=etcd --unsafe-no-fsync --experimental-watch-progress-notify-interval=1s"


def api_server(layout: Layout) -> str:
    return (
        f"kube-apiserver --bind-address={layout.address} --advertise-address={layout.address} "
        f"--service-cluster-ip-range={layout.service_range} --etcd-servers=http://127.0.0.1:2379 "
        "--authorization-mode=RBAC --client-ca-file=ca.crt --tls-cert-file=tls.crt --tls-private-key-file=tls.key "
        "--kubelet-client-certificate=tls.crt --kubelet-client-key=tls.key "
        "--kubelet-preferred-address-types=InternalIP "
        "--service-account-issuer=https://kubernetes.default.svc --service-account-key-file=tls.crt "
        "--service-account-signing-key-file=tls.key"
    )


def controllers() -> list[str]:
    common = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
    files = "--root-ca-file=ca.crt --service-account-private-key-file=tls.key --flex-volume-plugin-dir=/run/plugins"
    return [f"kube-scheduler {common}", f"kube-controller-manager {common} {files}"]


def kubelet(layout: Layout) -> str:
    # The kubelet sees all of the machine's memory, and must leave some of the node's to the control plane.
    reserved_mib = max(1024, (psutil.virtual_memory().total >> 20) - (MEMORY_GIB - 1) * 1024)
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"x509": {"clientCAFile": "ca.crt"}},
        "tlsCertFile": "tls.crt",
        "tlsPrivateKeyFile": "tls.key",
        "address": layout.address,
        "clusterDNS": [layout.address],
        "clusterDomain": "cluster.local",
        "cgroupDriver": "cgroupfs",
        "failCgroupV1": False,
        "failSwapOn": False,
        "protectKernelDefaults": True,
        "oomScoreAdj": int(Path("/proc/self/oom_score_adj").read_text()),
        "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        "volumePluginDir": "/run/volume-plugins",
        "systemReserved": {"memory": f"{reserved_mib}Mi"},
        # The disk is the machine's, so a share of it says nothing, and a deleted image cannot be pulled again.
        "evictionHard": {"memory.available": "100Mi", "nodefs.available": "1Gi", "imagefs.available": "1Gi"},
        "imageGCHighThresholdPercent": 100,
    }
    Path("kubelet.json").write_text(json.dumps(settings))
    return f"kubelet --kubeconfig=kubeconfig --config=kubelet.json --node-ip={layout.address}"


def proxy(layout: Layout) -> str:
    """The zeros keep it from changing the machine's connection tracking."""
    return (
        f"kube-proxy --kubeconfig=kubeconfig --proxy-mode=iptables --cluster-cidr={layout.pod_range} "
        f"--bind-address={layout.address} --oom-score-adj=0 --conntrack-min=0 --conntrack-max-per-core=0 "
        "--conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0"
    )


def dns(layout: Layout) -> str:
    """Answers are cached for 30 s, as in a cluster made by kubeadm."""
    lines = [".:53 {", f"bind {layout.address}", "cache 30", "kubernetes cluster.local {", "ttl 30"]
    Path("Corefile").write_text("\n".join([*lines, f"kubeconfig kubeconfig {NAME}", "}", "}", ""]))
    return "coredns -conf Corefile"
