"""The chart keeps the budgets of releases apart, and says when it cannot keep them."""

import pytest

from tests.deploy import helm
from tests.deploy.helm import CHART, ToolError, named, rendered


@pytest.mark.parametrize("mode", ["none", "trial", "external"])
def test_the_notes_say_what_loses_budgets(mode: str) -> None:
    output = helm.run("helm", "install", "it", CHART, "--dry-run=client", f"--set=redis.mode={mode},redis.urlSecret=a")
    notes = output.partition("NOTES:")[2]
    assert ("cannot keep tenant budgets" in notes, "no persistence" in notes) == (mode == "none", mode == "trial")


def test_routers_get_their_namespace_and_the_previous_token() -> None:
    objects = rendered({"router": {"previousClusterToken": True}})
    pod = named(objects, "Deployment")["router"]["spec"]["template"]["spec"]
    assert {"name": "PACELINE_BUDGET_NAMESPACE", "value": "llm.it"} in pod["containers"][0]["env"]
    (secret,) = (volume["secret"] for volume in pod["volumes"] if volume["name"] == "secrets")
    setting = f"previous_cluster_token_file: /etc/paceline/secrets/{secret['items'][-1]['path']}"
    assert setting in named(objects, "ConfigMap")["router"]["data"]["config.yaml"]


def test_shared_rate_limits_need_redis() -> None:
    values = {"router": {"config": {"shared_rate_limits": True}}}
    assert rendered(values | {"redis": {"mode": "trial"}})
    with pytest.raises(ToolError, match="shared_rate_limits is set"):
        rendered(values)
