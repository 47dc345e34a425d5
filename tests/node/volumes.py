"""The default StorageClass, which gives each claim a folder. ``local`` volumes honour fsGroup, as real disks do."""

import json
import subprocess
from pathlib import Path
from typing import Any

from tests.node.layout import NAME

STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "folders", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "paceline.test/folders",
}


def _apply(resource: dict[str, Any]) -> None:
    subprocess.run(["kubectl", "apply", "--filename=-"], input=json.dumps(resource), text=True, check=True)


def _volume_for(claim: dict[str, Any], folder: Path) -> dict[str, Any]:
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NAME]}
    spec = {
        "storageClassName": claim["spec"]["storageClassName"],
        "accessModes": claim["spec"]["accessModes"],
        "capacity": claim["spec"]["resources"]["requests"],
        "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
        "local": {"path": str(folder)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": folder.name}, "spec": spec}


def provision(parent: Path) -> None:
    """Serve claims until the API server ends the watch. Volumes last as long as the node."""
    _apply(STORAGE_CLASS)
    watch = ["kubectl", "get", "persistentvolumeclaims", "--all-namespaces", "--watch", '--output=jsonpath={@}{"\\n"}']
    with subprocess.Popen(watch, stdout=subprocess.PIPE, text=True) as events:
        for claim in map(json.loads, events.stdout):
            folder = parent / f"volume-{claim['metadata']['uid']}"
            if claim["spec"].get("storageClassName") == STORAGE_CLASS["metadata"]["name"] and not folder.exists():
                folder.mkdir(parents=True)
                _apply(_volume_for(claim, folder))


if __name__ == "__main__":
    while True:  # until the node stops
        provision(Path.cwd() / "volumes")
