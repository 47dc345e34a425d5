"""Conversions between protobuf messages and the shared types.

``from_*`` functions raise InvalidRequest, naming the field, if a message breaks an invariant. Per-round messages are
optimised: they are written field by field ``into`` their batch, because protobuf constructors copy their arguments;
repeated fields are read by slicing, three times faster than iterating; error text is formatted only on failure.
"""

from paceline.common.types.wire.batches import *  # noqa: F403
from paceline.common.types.wire.columns import *  # noqa: F403
from paceline.common.types.wire.common import *  # noqa: F403
from paceline.common.types.wire.draft import *  # noqa: F403
from paceline.common.types.wire.features import *  # noqa: F403
from paceline.common.types.wire.verifier import *  # noqa: F403
