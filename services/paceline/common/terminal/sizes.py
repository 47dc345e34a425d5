"""Formats byte counts."""


def format_bytes(count: float) -> str:
    """Format a byte count in the decimal unit that leaves one to three digits before the point."""
    unit = min(4, max(0, (len(str(int(count))) - 1) // 3))
    return f"{count / 1000**unit:.3g} {('B', 'KB', 'MB', 'GB', 'TB')[unit]}"
