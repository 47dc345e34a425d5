"""A simulated second device, so that code that mixes devices fails without a GPU as it would with one.

Its tensors are computed on the CPU but report another device, and torch's rules are enforced: an operation's tensors
share one device, except for CPU scalars, and an index is on the CPU or on the indexed tensor's device.

It also records the operations at which CUDA makes the host wait for the device.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

CPU, FAKE_DEVICE = torch.device("cpu"), torch.device("meta")  # every torch build has "meta", and Paceline never uses it

_INDEXED = (Tensor.__getitem__, Tensor.__setitem__)
_MOVES = (Tensor.to, Tensor.cpu, Tensor.copy_)
_READS = {"tolist", "item", "numpy", "__bool__", "__int__", "__float__", "__index__", "equal", "allclose"}
_DATA_DEPENDENT_SHAPES = {"nonzero", "argwhere", "masked_select", "unique", "bincount", "repeat_interleave"}


class _FakeDeviceTensor(Tensor):
    """A CPU tensor that reports FAKE_DEVICE as its device."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]  # as torch documents it


class FakeDeviceMode(TorchFunctionMode):
    """Lets tensors move to FAKE_DEVICE and back. Raises RuntimeError if an operation mixes devices.

    Attributes:
        synchronisations: the name of each operation that would have waited for the device.
    """

    def __init__(self) -> None:
        super().__init__()
        self.synchronisations: list[str] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Iterable[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if func == Tensor.device.__get__:
            return _device_of(args[0])
        if func == torch._has_compatible_shallow_copy_type:  # False gives a moved module new parameters
            return _device_of(args[0]) == _device_of(args[1])
        kwargs = dict(kwargs or {})
        requested = kwargs.get("device")
        if requested is not None:
            kwargs["device"] = CPU
        if func is Tensor.to:
            args = [args[0], *(part for arg in args[1:] for part in _expand_to_argument(arg))]
        if func in _MOVES:
            requested = CPU if func is Tensor.cpu else next((arg for arg in args[1:] if _is_device(arg)), requested)
            args = [CPU if _is_device(arg) else arg for arg in args]
        input_device = _common_device(func, args, kwargs)
        output_device = input_device if requested is None else torch.device(requested)
        if _synchronises(func, args, kwargs, input_device, output_device):
            self.synchronisations.append(func.__name__)
        return _on_device(func(*args, **kwargs), output_device)


def _synchronises(
    func: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any], source: torch.device, result: torch.device
) -> bool:
    """Whether an operation reads device data on the host, or uploads host data with a blocking copy."""
    if func is Tensor.copy_:
        source = _device_of(args[1])
    if func in _MOVES or func in (torch.tensor, torch.as_tensor):
        return source != result and (result == CPU or not kwargs.get("non_blocking"))
    if source == CPU:
        return False
    if func in _INDEXED:
        parts = args[1] if isinstance(args[1], tuple) else (args[1],)
        return any(isinstance(part, list) or (isinstance(part, Tensor) and _index_waits(part)) for part in parts)
    name = getattr(func, "__name__", "")
    return name in _READS or (name in _DATA_DEPENDENT_SHAPES and "output_size" not in kwargs)


def _index_waits(index: Tensor) -> bool:
    """A host index is uploaded, a mask is counted on the host, and a scalar is read."""
    return _device_of(index) == CPU or index.dtype == torch.bool or not index.dim()


def _expand_to_argument(argument: object) -> Sequence[object]:
    """Expand the argument of ``to(other_tensor)`` into a device and a dtype."""
    return (_device_of(argument), argument.dtype) if isinstance(argument, Tensor) else (argument,)


def _is_device(value: object) -> bool:
    return isinstance(value, (str, torch.device))


def _device_of(tensor: Tensor) -> torch.device:
    return FAKE_DEVICE if isinstance(tensor, _FakeDeviceTensor) else CPU


def _common_device(func: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> torch.device:
    if func in _MOVES:
        return _device_of(args[0])
    tensors = _tensors([*args, *kwargs.values()])
    if func in _INDEXED:
        if _device_of(args[0]) == CPU and any(_device_of(tensor) != CPU for tensor in _tensors(args[1:2])):
            raise RuntimeError("indices should be either on cpu or on the same device as the indexed tensor")
        tensors = _tensors([args[0], *args[2:]])
    devices = {_device_of(tensor) for tensor in tensors if tensor.dim() or isinstance(tensor, _FakeDeviceTensor)}
    if len(devices) > 1:
        raise RuntimeError(f"{func.__name__}: expected all tensors to be on the same device")
    return devices.pop() if devices else CPU


def _tensors(values: Iterable[Any]) -> Iterator[Tensor]:
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, (list, tuple)):
            yield from _tensors(value)


def _on_device(value: Any, device: torch.device) -> Any:
    """Mark the tensors in an operation's result as being on ``device``."""
    if isinstance(value, Tensor):
        return (
            value if _device_of(value) == device else value.as_subclass(Tensor if device == CPU else _FakeDeviceTensor)
        )
    if isinstance(value, (list, tuple)):
        return type(value)([_on_device(item, device) for item in value])
    return (_on_device(item, device) for item in value) if isinstance(value, Iterator) else value
