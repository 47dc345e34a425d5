"""A Hugging Face hub on localhost, for the real hub client."""

import hashlib
import json
import re
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

TOKEN = "hf_test"
_INFO = re.compile(r"/api/models/([^/]+/[^/]+)(?:/(revision|tree)/(.+))?")
_FILE = re.compile(r"/([^/]+/[^/]+)/(resolve)/([^/]+)/(.+)")


@dataclass
class Repository:
    gated: bool = False
    gguf: dict | None = None  # what the hub reports about a GGUF file
    commits: dict = field(default_factory=dict)  # files by name, by commit
    branches: dict = field(default_factory=dict)
    claimed_sizes: dict = field(default_factory=dict)  # by file, in place of its real size

    def commit(self, files, branch="main"):
        sha = hashlib.sha256(f"{len(self.commits)}".encode()).hexdigest()[:40]
        self.commits[sha], self.branches[branch] = files, sha
        return sha


class MockHub(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.repositories = {}
        self.downloads = []  # file names
        self.ranges = []  # the file name and the number of bytes of each partial download
        self.range_status = 206  # 200 ignores a range, and an error refuses it
        self.is_down = False
        self.scripted_status = {}  # sent in place of the real response, by endpoint: info, tree or resolve

    def add(self, name, files, **options):
        repository = self.repositories[name] = Repository(**options)
        repository.commit(files)
        return repository


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        path = urlsplit(self.path).path
        match = _INFO.fullmatch(path) or _FILE.fullmatch(path)
        if self.server.is_down:
            return None  # closes the connection
        repository = self.server.repositories.get(match[1]) if match else None
        if repository is None:
            return self._refuse(401, "RepoNotFound")
        if status := self.server.scripted_status.get(match[2] or "info"):
            return self._send(status, b"", {"X-Error-Message": "scripted"})
        return self._serve(repository, match)

    do_HEAD = do_GET  # noqa: N815

    def _serve(self, repository, match):
        revision = unquote(match[3] or "main")
        sha = repository.branches.get(revision, revision)
        if sha not in repository.commits:
            return self._refuse(404, "RevisionNotFound")
        files = repository.commits[sha]
        if match[2] == "resolve":
            return self._send_file(repository, sha, unquote(match[4]))
        if match[2] == "tree":
            sizes = {name: len(content) for name, content in files.items()} | repository.claimed_sizes
            listing = [{"type": "file", "path": name, "size": sizes[name], "oid": _oid(files[name])} for name in files]
            return self._send(200, json.dumps(listing).encode())
        siblings = [{"rfilename": name} for name in files]
        info = {"id": match[1], "sha": sha, "siblings": siblings, "cardData": {"license": "llama3.2"}}
        return self._send(200, json.dumps(info | {"gguf": repository.gguf}).encode())

    def _send_file(self, repository, sha, name):
        if repository.gated and self.headers["Authorization"] != f"Bearer {TOKEN}":
            return self._refuse(401, "GatedRepo")
        content = repository.commits[sha][name]
        if span := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", "")):
            return self._send_range(name, content, int(span[1]), int(span[2]))
        if self.command == "GET":
            self.server.downloads.append(name)
        return self._send(200, content, {"X-Repo-Commit": sha, "ETag": f'"{_oid(content)}"'})

    def _send_range(self, name, content, first, last):
        if self.server.range_status != 206:
            with suppress(ConnectionError):  # the client leaves the rest unread
                self._send(self.server.range_status, content)
            return
        part = content[first : last + 1]
        self.server.ranges.append((name, len(part)))
        self._send(206, part, {"Content-Range": f"bytes {first}-{first + len(part) - 1}/{len(content)}"})

    def _refuse(self, status, code):
        self._send(status, b"", {"X-Error-Code": code})

    def _send(self, status, body, headers=None):
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *arguments):
        pass


def _oid(content):
    return hashlib.sha256(content).hexdigest()[:40]


@contextmanager
def mock_hub():
    with MockHub() as hub:
        thread = threading.Thread(target=hub.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield hub
        finally:
            hub.shutdown()
            thread.join()
