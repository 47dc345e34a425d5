"""Inference engines. ``interface`` defines them, and ``assembly`` loads a ``torch_engine`` or a ``fake`` one."""
