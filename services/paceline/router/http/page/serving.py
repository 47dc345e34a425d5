"""Serves the web page from memory. Browsers cache its files and revalidate them by ETag.

The page displays model output, so its content security policy allows only its own scripts, and connections only to the
router that served it. The files hold no secrets and need no API key; the page prompts for one if the API requires it.
"""

import hashlib
from importlib.resources import files
from pathlib import PurePath

from starlette.requests import Request
from starlette.responses import Response

from paceline.router.tenants.auth import AllowedHosts

_CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".mjs": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
_VENDORED = ("vendor/markdown-it.esm.min.mjs",)  # its licence and its types are not served
_CSP = {
    "default-src": "'none'",
    "script-src": "'self'",
    "style-src": "'self'",
    "img-src": "'self' data:",  # the user's own images
    "connect-src": "'self'",
    "base-uri": "'none'",
    "form-action": "'none'",
    "frame-ancestors": "'none'",
    "require-trusted-types-for": "'script'",  # forbids assigning strings to innerHTML and similar sinks
}
_HEADERS = {
    "cache-control": "no-cache",  # always revalidate, because an upgrade changes the files
    "content-security-policy": "; ".join(f"{name} {value}" for name, value in _CSP.items()),
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
}


class Page:
    """The page's files, by URL path. ``names`` checks the ``Host`` header; None accepts any host."""

    def __init__(self, names: AllowedHosts | None = None) -> None:
        self._names = names
        self._files: dict[str, tuple[bytes, dict[str, str]]] = {}  # content and response headers
        folder = files(__package__) / "files"
        for name in (*sorted(file.name for file in folder.iterdir() if file.is_file()), *_VENDORED):
            content = (folder / name).read_bytes()
            etag = f'"{hashlib.sha256(content).hexdigest()[:32]}"'
            headers = {**_HEADERS, "content-type": _CONTENT_TYPES[PurePath(name).suffix], "etag": etag}
            self._files["/" if name == "index.html" else f"/page/{name}"] = (content, headers)
        self.paths = tuple(self._files)

    async def serve(self, request: Request) -> Response:
        if self._names is not None:
            self._names.check(request.headers.get("host", ""))
        content, headers = self._files[request.scope["path"]]
        cached_etags = request.headers.get("if-none-match", "").split(",")
        if headers["etag"] in (etag.strip().removeprefix("W/") for etag in cached_etags):
            return Response(status_code=304, headers=headers)
        return Response(content, headers=headers)
