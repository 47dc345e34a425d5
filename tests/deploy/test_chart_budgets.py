"""The chart keeps the budgets of releases apart."""

from tests.deploy.helm import named, rendered


def test_routers_get_their_namespace_and_the_previous_token() -> None:
    objects = rendered({"router": {"previousClusterToken": True}})
    pod = named(objects, "Deployment")["router"]["spec"]["template"]["spec"]
    assert {"name": "PACELINE_BUDGET_NAMESPACE", "value": "llm.it"} in pod["containers"][0]["env"]
    (secret,) = (volume["secret"] for volume in pod["volumes"] if volume["name"] == "secrets")
    setting = f"previous_cluster_token_file: /etc/paceline/secrets/{secret['items'][-1]['path']}"
    assert setting in named(objects, "ConfigMap")["router"]["data"]["config.yaml"]
