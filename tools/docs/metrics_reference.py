"""The metrics reference, from the metrics' declarations."""

from paceline.telemetry.metrics import all_metrics

from tools.docs.markdown import page, prose, table

SECTIONS = {
    "prometheus": ("Prometheus", "Each service serves its metrics at `/metrics`."),
    "vllm": (
        "vLLM-compatible names",
        "Routers serve these at `/metrics/vllm`, for tools that expect vLLM.",
    ),
    "otlp": ("OTLP", "These are exported over OTLP only."),
}

_INTRODUCTION = """\
[Operations](guides/operate.md) explains scraping and alerts. For queries, see the dashboard,
`deploy/grafana/paceline.json`."""


def render() -> str:
    parts = [_INTRODUCTION]
    for export, metrics in all_metrics().items():
        title, summary = SECTIONS[export]
        rows = (
            (
                f"`{metric.name}`",
                metric.kind.value,
                ", ".join(f"`{label}`" for label in metric.labels),
                ", ".join(metric.services),
                prose(metric.help),
            )
            for metric in metrics
        )
        parts += [f"## {title}", summary, table(("metric", "type", "labels", "services", "description"), rows)]
    return page("Metrics", *parts)
