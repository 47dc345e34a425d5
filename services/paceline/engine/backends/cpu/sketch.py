"""A copy of an LM head with two bits for each weight, which finds the tokens that are worth scoring exactly.

Signs alone would rank poorly, because most of the weights' magnitude lies in a few directions, and the largest hidden
states meet the smallest weights. The principal components are therefore kept apart, and the inputs scaled alike.
"""

import ctypes
from collections.abc import Callable

import torch
from torch import Tensor

from paceline.engine.backends.cpu.expansion import expand_rows
from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.cpu.packing import PANEL, arena
from paceline.engine.layers.matrix import Matrix, row_chunks

MAX_ROWS = 4  # that share one pass over the sketch
_TILE = 64  # tokens
_SIGN_BLOCK = 512  # inputs
_RANK = 16
_MIN_PARTLY_SCANNED_WIDTH = 2048
_SCANNED_SHARE = 5 / 8  # of such a wide head's inputs are enough to find the candidates
_TOKENS_PER_CANDIDATE = 32
_MIN_EXACT_PANELS = 80
_MAX_EXACT_WEIGHTS = 8 << 20  # the estimates of a narrow head err more, but its panels also cost less
_MIN_VOCAB = 8 * _MIN_EXACT_PANELS * PANEL  # a smaller head is hardly slower than its shortlist
_MIN_WIDTH = 512  # with fewer inputs, the errors of the signs do not average out
_SAMPLE_RUNS, _SAMPLE_RUN_TOKENS = 128, 16
_POWER_ITERATIONS = 6


class SketchArguments(ctypes.Structure):
    """``Sketch`` of shortlist.h."""

    _fields_ = [
        ("vocab", ctypes.c_long), ("width", ctypes.c_long), ("scanned", ctypes.c_long), ("rank", ctypes.c_long),
        ("mean", ctypes.c_void_p), ("spreads", ctypes.c_void_p), ("basis", ctypes.c_void_p),
        ("coefficients", ctypes.c_void_p), ("scanned_signs", ctypes.c_void_p), ("token_signs", ctypes.c_void_p),
        ("first_scales", ctypes.c_void_p), ("second_scales", ctypes.c_void_p),
        ("num_candidates", ctypes.c_long), ("num_exact_panels", ctypes.c_long), ("max_rows", ctypes.c_long),
        ("estimates", ctypes.c_void_p), ("priorities", ctypes.c_void_p), ("panel_priorities", ctypes.c_void_p),
    ]  # fmt: skip


def is_worth_sketching(weight: Matrix) -> bool:
    vocab, width = weight.shape
    return vocab >= _MIN_VOCAB and width >= _MIN_WIDTH and width % _TILE == 0


class Sketch:
    """Reads all of ``weight``, a few rows at a time. It includes the kernels' buffers, so calls must not overlap."""

    @torch.inference_mode()
    def __init__(self, weight: Matrix, kernels: Kernels) -> None:
        assert is_worth_sketching(weight), weight.shape
        vocab, width = weight.shape
        mean, basis, spreads = _statistics(weight, kernels)
        self._tensors = _allocate(vocab, width) | {"mean": mean, "basis": basis, "spreads": spreads}
        self._priorities = self._tensors["priorities"].view(torch.float32).view(MAX_ROWS, -1)[:, :vocab]
        num_candidates = vocab // _TOKENS_PER_CANDIDATE
        num_exact_tokens = min(num_candidates, _MAX_EXACT_WEIGHTS // width)
        self.arguments = SketchArguments(
            vocab=vocab,
            width=width,
            scanned=_scanned_inputs(width),
            rank=_RANK,
            num_candidates=num_candidates,
            num_exact_panels=max(_MIN_EXACT_PANELS, num_exact_tokens // PANEL),
            max_rows=MAX_ROWS,
            **{name: tensor.data_ptr() for name, tensor in self._tensors.items()},
        )
        self.address = ctypes.addressof(self.arguments)
        threads = torch.get_num_threads()
        for start, stop in row_chunks(vocab, width, 2 * _TILE):
            rows = _read(weight, start, stop, kernels).sub_(mean)
            components = _split_off(basis, rows)
            kernels.draft_sketch(self.address, rows.data_ptr(), components.data_ptr(), start, len(rows), threads)

    @torch.inference_mode()
    def prioritise(self, row: int, process: Callable[[Tensor], Tensor]) -> None:
        """After the first pass, have a row's tokens chosen by their estimates with masks and penalties."""
        self._priorities[row] = process(self._priorities[row])


def _read(weight: Matrix, start: int, stop: int, kernels: Kernels) -> Tensor:
    rows = weight.dense(start, stop) if weight.block_format is None else weight.stored_rows(start, stop)
    return expand_rows(kernels, rows, weight.block_format, torch.get_num_threads())


def _scanned_inputs(width: int) -> int:
    return width if width < _MIN_PARTLY_SCANNED_WIDTH else int(_SCANNED_SHARE * width) // _TILE * _TILE


def _sign_row_bytes(inputs: int) -> int:
    return (inputs + -inputs % _SIGN_BLOCK) // 8


def _allocate(vocab: int, width: int) -> dict[str, Tensor]:
    float_bytes = torch.float32.itemsize
    bytes_per_token = {
        "coefficients": _RANK * torch.bfloat16.itemsize,
        "scanned_signs": _scanned_inputs(width) // 8,
        "token_signs": _sign_row_bytes(width) + _sign_row_bytes(width - _scanned_inputs(width)),
        "first_scales": float_bytes,
        "second_scales": float_bytes,
        "estimates": MAX_ROWS * float_bytes,
        "priorities": MAX_ROWS * float_bytes,
    }
    tokens = vocab + -vocab % _TILE
    tensors = {name: arena.allocate(tokens * size) for name, size in bytes_per_token.items()}
    return tensors | {"panel_priorities": arena.allocate(tokens // PANEL * MAX_ROWS * float_bytes)}


def _statistics(weight: Matrix, kernels: Kernels) -> tuple[Tensor, Tensor, Tensor]:
    """From a sample of the tokens, return the mean, the principal directions and each input's remaining spread."""
    vocab, width = weight.shape
    starts = (vocab * run // _SAMPLE_RUNS for run in range(_SAMPLE_RUNS))
    sample = torch.cat([_read(weight, start, start + _SAMPLE_RUN_TOKENS, kernels) for start in starts])
    mean = sample.mean(0)
    sample -= mean
    basis = torch.randn(_RANK, width, generator=torch.Generator().manual_seed(0))
    for _ in range(_POWER_ITERATIONS):
        basis = torch.linalg.qr(sample.T @ (sample @ basis.T)).Q.T.contiguous()
    _split_off(basis, sample)
    spreads = sample.std(0)
    return mean, basis, spreads.where(spreads > 0, 1)


def _split_off(basis: Tensor, rows: Tensor) -> Tensor:
    """Remove the rows' components along the basis in place, and return them."""
    components = rows @ basis.T
    rows.addmm_(components, basis, alpha=-1)
    return components
