"""The Muon optimiser (Jordan et al., 2024): Nesterov momentum, with each matrix's update orthogonalised.

torch's own computes in bfloat16, which is many times slower on processors that lack it.
"""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

_MOMENTUM = 0.8
_NEWTON_SCHULZ = (3.4445, -4.775, 2.0315)
_ITERATIONS = 5


class Muon:
    def __init__(self, matrices: Mapping[str, nn.Parameter]) -> None:
        self._matrices = matrices
        self.momenta = {name: torch.zeros_like(matrix) for name, matrix in matrices.items()}

    @torch.no_grad()
    def step(self, learning_rate: float) -> None:
        """Change each matrix by about ``learning_rate`` per element."""
        for name, matrix in self._matrices.items():
            if matrix.grad is not None:
                momentum = self.momenta[name].mul_(_MOMENTUM).add_(matrix.grad)
                update = _orthogonalised(matrix.grad.add(momentum, alpha=_MOMENTUM))
                matrix.sub_(update, alpha=learning_rate * max(matrix.shape) ** 0.5)


def _orthogonalised(matrix: Tensor) -> Tensor:
    """Move all nonzero singular values close to 1."""
    if matrix.shape[0] > matrix.shape[1]:
        return _orthogonalised(matrix.T).T
    linear, cubic, quintic = _NEWTON_SCHULZ
    matrix = matrix / (torch.linalg.norm(matrix) + 1e-12)
    for _ in range(_ITERATIONS):
        gram = matrix @ matrix.T
        matrix = torch.addmm(matrix, torch.addmm(gram, gram, gram, beta=cubic, alpha=quintic), matrix, beta=linear)
    return matrix
