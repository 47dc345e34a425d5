"""A stand-in for CUDA graph capture on the CPU.

Like a CUDA graph, it records operators with their scalar arguments and the memory of their tensors, and replays them
without running any of the captured Python code. So a tensor that is replaced instead of overwritten stays stale, and
so does a Python value. Whatever would make the host wait for a GPU, or copy from the host, fails the capture.

Capturing leaves existing tensors unchanged. Tensors created inside a graph are overwritten with garbage after each
replay, as other graphs that share the memory pool would do.
"""

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_map_only

from tests.support.host_syncs import is_blocking_copy, is_data_dependent


class FrozenCapture:
    """Implements ``Capture``. Replays are invisible to ``OperatorLog``, as they launch no separate kernels."""

    def __init__(self):
        self.num_graphs = self.num_replays = 0

    def __call__(self, run):
        recorder = _Recorder()
        try:
            with _NoCopies(), recorder:
                run()
        finally:
            for tensor, content in reversed(recorder.overwritten):
                tensor.copy_(content)
        self.num_graphs += 1

        def replay():
            self.num_replays += 1
            with _disable_current_modes():
                for operator, args, kwargs, outputs in recorder.calls:
                    for output, result in zip(outputs, _as_sequence(operator(*args, **kwargs)), strict=False):
                        output.copy_(result)
                for *_, outputs in recorder.calls:
                    for output in outputs:
                        output.untyped_storage().fill_(0xFF)

        return replay


def _refuse(operation):
    raise RuntimeError(f"{operation.__name__} is not permitted while capturing")


def _as_sequence(result):
    return result if isinstance(result, (tuple, list)) else (result,)


class _NoCopies(TorchFunctionMode):
    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if func is torch.tensor or kwargs.get("non_blocking") or is_blocking_copy(func, args, kwargs):
            _refuse(func)
        return func(*args, **kwargs)


class _Recorder(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.calls = []
        self.overwritten = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if func.has_kernel_for_dispatch_key(torch.DispatchKey.CompositeImplicitAutograd):
            with self:  # in inference mode composite operators arrive whole, which would hide what they call
                return func._op_dk(torch.DispatchKey.CompositeImplicitAutograd, *args, **kwargs)
        if is_data_dependent(func, args):
            _refuse(func)
        if func.is_view or func is torch.ops.aten._unsafe_view.default or torch.Tag.inplace_view in func.tags:
            return func(*args, **kwargs)
        frozen_args, frozen_kwargs = tree_map_only(Tensor, Tensor.detach, (args, kwargs))
        if in_place := func._schema.is_mutable:
            target = frozen_kwargs.get("out", frozen_args[0])
            self.overwritten.append((target, target.clone()))
        result = func(*args, **kwargs)
        outputs = [] if in_place else [output.detach() for output in _as_sequence(result)]
        self.calls.append((func, frozen_args, frozen_kwargs, outputs))
        return result
