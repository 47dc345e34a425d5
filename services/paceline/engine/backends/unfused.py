"""Reports layers that the CPU kernels could run, but whose results differed from transformers' at the first load."""

from paceline.engine.probe import ModelTrace


def kernel_check(layer: int) -> str:
    """Name a verdict of the trace. It is cached with the packed weights, so later loads warn too."""
    return f"kernels of layer {layer}"


def warning(trace: ModelTrace, num_fused: int) -> str | None:
    num_layers = len(trace.shapes)
    for layer in range(num_layers):
        if trace.verdicts.get(kernel_check(layer)) is False:
            return (
                f"{num_layers - num_fused} of {num_layers} layers run unfused, which is slower, because the fused "
                f"kernels differed from transformers by more than rounding in layer {layer}; please report this"
            )
    return None
