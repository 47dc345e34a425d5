"""An LM head for drafts, which scores only its likeliest tokens exactly; see kernels/shortlist.cpp."""

import ctypes
from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.common.types.params import SamplingParams
from paceline.engine.backends.cpu.native import Kernels, LinearArguments
from paceline.engine.backends.cpu.sampler import row_arguments
from paceline.engine.backends.cpu.sketch import MAX_ROWS, Sketch
from paceline.engine.layers.linear import DraftLogits
from paceline.engine.sampling.sampler import Row

_WITHOUT_NOISE = Row(SamplingParams(temperature=0.0), 0)


def shortlisted_logits(
    kernels: Kernels, sketch: Sketch, head: LinearArguments, hidden: Tensor, rows: Sequence[Row]
) -> DraftLogits:
    """Return logits in which the likeliest tokens are exact, the next are estimates, and all others are -inf."""
    assert hidden.dtype == kernels.dtype, hidden.dtype
    assert hidden.shape[1] == sketch.arguments.width, hidden.shape  # the kernels check no bounds
    hidden, threads = hidden.contiguous(), torch.get_num_threads()
    logits = hidden.new_empty(len(hidden), head.outputs)
    rows = rows or [_WITHOUT_NOISE] * len(hidden)
    assert len(rows) <= len(hidden), hidden.shape
    confidences = (ctypes.c_double * len(rows))()
    for start in range(0, len(rows), MAX_ROWS):
        group, states = rows[start : start + MAX_ROWS], hidden[start].data_ptr()
        kernels.draft_estimate(sketch.address, states, len(group), threads)
        for index, row in enumerate(group):
            if row.logits_processor is not None:
                sketch.prioritise(index, row.logits_processor.apply)
        # Rejection mode is exact only if drafts do not depend on the target's noise.
        noise_keys, options = row_arguments([_WITHOUT_NOISE if row.params.rejects else row for row in group])
        kernels.draft_refine(
            sketch.address,
            ctypes.addressof(head),
            states,
            noise_keys.buffer_info()[0],
            options.buffer_info()[0],
            logits[start].data_ptr(),
            ctypes.byref(confidences, start * ctypes.sizeof(ctypes.c_double)),
            len(group),
            threads,
        )
    return DraftLogits(logits, list(confidences))
