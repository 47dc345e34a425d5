"""Makes a Python process write a snapshot of its heap on a signal. The soak run puts this folder on PYTHONPATH.

A forked copy walks the heap, so the walk changes neither the memory nor the garbage of the measured process.
"""

import ctypes
import gc
import json
import os
import signal
import sys
import traceback
from collections import Counter, deque
from pathlib import Path
from types import FunctionType, ModuleType

FOLDER_VARIABLE = "SOAK_HEAP_FOLDER"
SNAPSHOT_SIGNAL = signal.SIGRTMIN + 1


class _MallocInfo(ctypes.Structure):
    _names = ("arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks", "keepcost")
    _fields_ = [(name, ctypes.c_size_t) for name in _names]


def _malloc_info():
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = _MallocInfo
    return mallinfo2()


def _size(item):
    try:
        return sys.getsizeof(item)
    except TypeError:  # the metaclasses of some extension types
        return 0


def _attributes(item):
    """Return the owner names and values of a module's globals, or of the attributes of one of Paceline's objects."""
    kind = type(item)
    if kind is ModuleType:
        return [(f"{item.__name__}.{name}", value) for name, value in vars(item).items()]
    if not str(kind.__dict__.get("__module__")).startswith("paceline."):
        return []
    return [(f"{kind.__name__}.{name}", value) for name, value in getattr(item, "__dict__", {}).items()]


def _bytes_by_owner(roots, seen):
    """Charge each object to the last named attribute on its shortest path from the roots."""
    sizes = Counter()
    queue = deque(roots)
    while queue:
        owner, item = queue.popleft()
        if id(item) in seen:
            continue
        seen[id(item)] = item
        sizes[owner] += _size(item)
        queue.extend(_attributes(item))
        if type(item) is dict:  # the collector skips string keys
            queue.extend((owner, key) for key in item)
        if type(item) is FunctionType:
            owner = "functions"
        queue.extend((owner, referent) for referent in gc.get_referents(item))
    return sizes


def _by_type(items):
    return [(f"a {type(item).__name__}", item) for item in items]


def _snapshot():
    malloc = _malloc_info()
    gc.disable()
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    garbage = {id(item): item for item in gc.garbage}
    gc.garbage.clear()
    gc.unfreeze()
    tracked = [item for item in gc.get_objects() if id(item) not in garbage]
    seen = {id(garbage): garbage}  # or this function would make the garbage look alive
    live = _bytes_by_owner(list(sys.modules.items()), seen)
    # What is left is held by stacks and native code. Paceline's objects go first, since they give the best names.
    live += _bytes_by_owner(_by_type(filter(_attributes, tracked)), seen)
    live += _bytes_by_owner(_by_type(tracked), seen)
    return {
        "live": live,
        "garbage": _bytes_by_owner(_by_type(garbage.values()), seen),
        "malloc_used": malloc.uordblks + malloc.hblkhd,
        "malloc_free": malloc.fordblks,
    }


def _write_snapshot(*_):
    path = Path(os.environ[FOLDER_VARIABLE], f"{os.getpid()}.json")
    if os.fork():
        return
    try:
        partial = path.with_suffix(".partial")
        partial.write_text(json.dumps(_snapshot()))
        partial.rename(path)
    except Exception:  # noqa: BLE001  # the copy must never return into the service's code
        traceback.print_exc()
    finally:
        os._exit(0)


if FOLDER_VARIABLE in os.environ:
    signal.signal(SNAPSHOT_SIGNAL, _write_snapshot)
