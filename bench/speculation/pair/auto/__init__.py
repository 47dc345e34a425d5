"""The cases of ``python -m bench pair --auto``. The texts in ``held_out`` and ``tuning`` are model-written."""
