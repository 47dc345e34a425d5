"""Parses the names and URLs of models on the Hugging Face hub."""

import os
import posixpath
import re
from dataclasses import dataclass, replace
from urllib.parse import parse_qs, unquote

from paceline.engine.loader.gguf import files as gguf_files

_REPOSITORY = r"\w[\w.-]*/\w[\w.-]*"  # ./here and ../there are folders
_WORDS = r"[\w+-]+(?:[./][\w+-]+)*"
_ID = re.compile(rf"({_REPOSITORY})(?::({_WORDS}))?(?:@({_WORDS}))?", re.ASCII)
_REVISION = r"refs/pr/\d+|[^/]+"
# Both give the repository, the revision and a path in the repository.
_PAGE = re.compile(rf"({_REPOSITORY})/(?:tree|blob|resolve|raw|commits?)/({_REVISION})(?:/(.+))?", re.ASCII)
_URI = re.compile(rf"hf://({_REPOSITORY})(?:@({_REVISION}))?/(.+)", re.ASCII)
_SITE = r"(?:https?://)?(?:www\.)?(?:huggingface|hf)\.co/|hf://"
_OTHER_SECTIONS = ("datasets/", "spaces/", "collections/", "papers/", "docs/", "blog/")
_DEFAULT_TAG = "latest"  # as Ollama and llama.cpp spell it


@dataclass(frozen=True, slots=True)
class HubId:
    """``owner/name[:quantisation][@revision]``."""

    repository: str
    quantisation: str | None = None  # selects a GGUF model, as the tag of ``gguf_files.select``
    revision: str | None = None  # a branch, tag or commit; None is the main branch

    @classmethod
    def parse(cls, name: str) -> HubId | None:
        """Parse an id, which may follow ``hf.co/``, or the URL of a repository or of a file or folder in it."""
        endpoint = os.environ.get("HF_ENDPOINT", "").rstrip("/")
        site = re.match(f"{_SITE}|{re.escape(endpoint)}/" if endpoint else _SITE, name, re.IGNORECASE)
        return _parse_url(site[0], name[site.end() :]) if site else _parse_id(name)

    def __str__(self) -> str:
        quantisation = f":{gguf_files.model_stem(self.quantisation)}" if self.quantisation else ""
        revision = f"@{self.revision}" if self.revision else ""
        return self.repository + quantisation + revision


def _parse_id(name: str) -> HubId | None:
    match = _ID.fullmatch(name)
    return HubId(match[1], None if match[2] == _DEFAULT_TAG else match[2], match[3]) if match else None


def _parse_url(site: str, rest: str) -> HubId | None:
    location, _, query = rest.partition("#")[0].partition("?")
    location = location.rstrip("/")
    if location.startswith(_OTHER_SECTIONS):
        return None
    if page := _PAGE.fullmatch(location) or _URI.fullmatch(site + location):
        revision = unquote(page[2] or "main")
        hub_id = _parse_id(page[1] if revision == "main" else f"{page[1]}@{revision}")
        path = unquote(page[3] or "")
    else:
        hub_id = _parse_id(unquote(location).removesuffix(".git"))
        path = ""
    path = parse_qs(query).get("show_file_info", [path])[0]  # the hub's file viewer
    if re.search(r"\.[a-z]+$", path) and not gguf_files.has_suffix(path):
        path = posixpath.dirname(path)  # a file such as config.json stands for the model beside it
    return replace(hub_id, quantisation=path) if hub_id and path else hub_id
