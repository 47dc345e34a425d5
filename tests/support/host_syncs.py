"""Counts the operations that would make the host wait for a GPU, by treating every tensor as a device tensor."""

from contextlib import contextmanager

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

aten = torch.ops.aten
_READS = (Tensor.tolist, Tensor.numpy, Tensor.cpu, Tensor.__array__)  # on the CPU, these never reach the dispatcher
_FROM_HOST = (torch.tensor, torch.as_tensor, torch.asarray)
_INDEXING = (aten.index, aten.index_put, aten.index_put_)
_DATA_DEPENDENT = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}


def is_blocking_copy(func, args, kwargs):
    if func is Tensor.to:
        moves = "device" in kwargs or any(isinstance(arg, (str, torch.device)) for arg in args)
        return moves and not kwargs.get("non_blocking")
    if func in (Tensor.__getitem__, Tensor.__setitem__):  # a list as an index is copied to the device
        return any(isinstance(index, list) for index in (args[1] if isinstance(args[1], tuple) else args[1:2]))
    return func in _READS or func is Tensor.new_tensor or (func in _FROM_HOST and "device" in kwargs)


def is_data_dependent(func, args):
    if func.overloadpacket in _INDEXING:
        return any(index is not None and index.dtype == torch.bool for index in args[1])
    return not _DATA_DEPENDENT.isdisjoint(func.tags)


class _Copies(TorchFunctionMode):
    def __init__(self, syncs):
        super().__init__()
        self.syncs = syncs

    def __torch_function__(self, func, types, args=(), kwargs=None):
        if is_blocking_copy(func, args, kwargs or {}):
            self.syncs.append(func.__name__)
        return func(*args, **(kwargs or {}))


class _DataDependentOps(TorchDispatchMode):
    def __init__(self, syncs):
        super().__init__()
        self.syncs = syncs

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if is_data_dependent(func, args):
            self.syncs.append(func.overloadpacket.__name__)
        return func(*args, **(kwargs or {}))


@contextmanager
def host_syncs():
    """Yield a list that collects the name of every synchronising operation."""
    assert not torch.is_inference_mode_enabled()  # composite operations would arrive whole, without their tags
    syncs = []
    with _Copies(syncs), _DataDependentOps(syncs):
        yield syncs
