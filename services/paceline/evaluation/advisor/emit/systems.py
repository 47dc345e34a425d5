"""Chooses what each system can be told, and explains it in a leading comment."""

from collections.abc import Callable
from dataclasses import dataclass

from paceline.common.types.errors import InvalidRequest
from paceline.evaluation.advisor.advice import DrafterOption, Recommendation, Target
from paceline.evaluation.advisor.emit import gpu_servers, helm, llama_cpp, up
from paceline.evaluation.advisor.emit.settings import Inexpressible, Settings, as_comments


@dataclass(frozen=True, slots=True)
class Emitted:
    system: str
    text: str  # the content of a file: comments, then YAML or a shell command
    supported: bool  # if false, the text says so, and serves something else or has only comments
    checked_against: str


@dataclass(frozen=True, slots=True)
class _System:
    title: str
    write: Callable[[Target, DrafterOption | None, int], Settings]
    checked_against: str
    adapts_draft_length: bool = False
    translates_drafts: bool = False


_SYSTEMS = {
    "paceline": _System(
        "Configuration for `paceline serve`",
        lambda target, candidate, _: up.write(target, candidate),
        "this release's configuration loader",
        adapts_draft_length=True,
        translates_drafts=True,
    ),
    "helm": _System(
        "Values for Paceline's Helm chart",
        lambda target, candidate, _: helm.write(target, candidate),
        "`helm template` of Helm 4.2, with this release's chart and its schema",
        adapts_draft_length=True,
        translates_drafts=True,
    ),
    "vllm": _System(
        "Command for vLLM",
        gpu_servers.vllm,
        "the argument parser and speculative-config validation of vLLM 0.35.0 and 0.36.0",
    ),
    "sglang": _System(
        "Command for SGLang", gpu_servers.sglang, "SGLang's documentation and source at commit 0044a83 only, not run"
    ),
    "tgi": _System("Command for TGI", gpu_servers.tgi, "TGI's documentation at commit 06d9d88 only, not run"),
    "llama.cpp": _System(
        "Command for llama.cpp", llama_cpp.write, f"the argument parser of llama.cpp {llama_cpp.BUILD}"
    ),
}
SYSTEMS = tuple(_SYSTEMS)


def emit(system: str, target: Target, recommendation: Recommendation) -> Emitted:
    """Write a recommendation as a system's settings. Raises InvalidRequest for an unknown system."""
    if system not in _SYSTEMS:
        raise InvalidRequest("--emit", expected=f"one of {', '.join(SYSTEMS)}", got=system)
    chosen = _SYSTEMS[system]
    settings, summary, supported = _translate(chosen, target, recommendation)
    header = [
        f"{chosen.title}, from `paceline advise` on {target.model_id}.",
        f"Settings of this form were checked against {chosen.checked_against}.",
        f"Advice: {recommendation.action}. {recommendation.reason}",
        *([f"The advice is uncertain: {recommendation.doubt}."] if recommendation.doubt else []),
        summary,
    ]
    text = as_comments([*header, *settings.notes]) + settings.body
    return Emitted(system, text, supported, chosen.checked_against)


def _translate(system: _System, target: Target, recommendation: Recommendation) -> tuple[Settings, str, bool]:
    """Return the settings, a summary of what they serve, and whether the system has what was recommended."""
    candidate, k = recommendation.candidate, recommendation.num_draft_tokens
    try:
        plain = system.write(target, None, 0)
    except Inexpressible as error:
        return Settings(""), f"NOT SUPPORTED: {error} There are no settings.", False
    if candidate is None:
        return plain, "This serves the model without speculation.", True
    try:
        if candidate.is_translated and not system.translates_drafts:
            raise Inexpressible(
                f"{candidate.name} has another tokenizer, and --emit has no such settings for this system."
            )
        speculative = system.write(target, candidate, k)
    except Inexpressible as error:
        return plain, f"NOT SUPPORTED: {error} This serves the model without speculation.", False
    if system.adapts_draft_length:
        return speculative, f"This drafts with {candidate.name}, and adapts the draft length to the load.", True
    if not k:
        reason = f"{candidate.name} gains only with Paceline's adaptive draft length, and with no fixed one"
        return plain, f"This serves the model without speculation, because {reason}.", True
    caveat = "The gain above is Paceline's, with its adaptive length, so measure it here."
    return speculative, f"This drafts with {candidate.name}, at a fixed draft length of {k}. {caveat}", True
