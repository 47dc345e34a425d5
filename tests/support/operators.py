"""Records the operators that torch runs. On a GPU, each costs about one kernel launch."""

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode


class OperatorLog(TorchDispatchMode):
    """Collects the name of every operator except views, and the shape of its first argument."""

    def __init__(self):
        super().__init__()
        self.calls = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if not func.is_view:
            shape = tuple(args[0].shape) if args and isinstance(args[0], Tensor) else None
            self.calls.append((func.overloadpacket.__name__, shape))
        return func(*args, **(kwargs or {}))

    def shapes(self, operator):
        return [shape for name, shape in self.calls if name == operator]
