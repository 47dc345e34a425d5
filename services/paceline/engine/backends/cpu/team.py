"""Keeps the kernels' threads awake across several calls; see kernels/team.h."""

import ctypes
from collections.abc import Callable

import torch


class _Call[T]:
    """Carries a result or an exception across the native frames."""

    result: T

    def __init__(self, work: Callable[[], T]) -> None:
        self.work = work
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            self.result = self.work()
        except BaseException as error:  # noqa: BLE001  # raised again by ThreadTeam.hold
            self.error = error


_CALLBACK = ctypes.CFUNCTYPE(None, ctypes.py_object)(_Call.run)


class ThreadTeam:
    """The OpenMP threads of one kernel library."""

    def __init__(self, hold_team: Callable[..., None]) -> None:
        self._hold_team = hold_team

    def hold[T](self, work: Callable[[], T]) -> T:
        """Run ``work`` in this thread while the others wait for its kernel calls. Calls may nest.

        Torch operations in ``work`` run on one thread, so they should be small.
        """
        call = _Call(work)
        self._hold_team(_CALLBACK, call, torch.get_num_threads())
        if call.error is not None:
            raise call.error
        return call.result
