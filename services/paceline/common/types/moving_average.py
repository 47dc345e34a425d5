"""The running average behind online estimates."""


class Ema:
    """An exponential moving average. Without an initial value it starts at the first sample."""

    __slots__ = ("_alpha", "value")

    def __init__(self, alpha: float = 0.2, initial: float | None = None) -> None:
        self._alpha = alpha
        self.value = initial

    def add(self, value: float) -> None:
        self.value = value if self.value is None else self.value + self._alpha * (value - self.value)

    def add_repeated(self, value: float, count: float) -> None:
        self.value = value if self.value is None else value + (1 - self._alpha) ** count * (self.value - value)

    def get(self, default: float) -> float:
        return default if self.value is None else self.value
