"""Makes the server import the SDK that it was built with.

The distribution ``paceline-client`` owns ``paceline_client`` in site-packages, and pip lets either of two owners delete
a shared file. The server's wheel therefore has its copy in ``paceline/_sdk``, which a .pth file puts late on the path.
"""

import os
import sys


def prefer_bundled_sdk() -> None:
    """Put that copy ahead of a separately installed SDK, which may be of any version. A checkout has no copy."""
    package = os.path.dirname(__file__)
    bundled = os.path.join(package, "_sdk")
    if os.path.isdir(bundled):
        site_packages = os.path.dirname(package)
        position = sys.path.index(site_packages) if site_packages in sys.path else 0
        sys.path.insert(position, bundled)
