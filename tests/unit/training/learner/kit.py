"""Versions and traffic for the learner's tests."""

from itertools import count, islice

from paceline.common.files.completions import CapturedCompletion
from paceline.drafters.versions.state import Version
from paceline.drafters.versions.traffic import write_traffic
from paceline.training.learner.responses import split_of


def version(number, state="canary", tenants=("a",), checksum=""):
    return Version(model_id=f"learned-{number}", checksum=checksum, tenants=tenants, held_out_tau=2, state=state)


def states(state):
    return {int(each.model_id.split("-")[1]): each.state for each in state.versions}


def record(folder, tenant, *responses):
    completions = [CapturedCompletion("", 0, 0, True, 0, 0, prompt, output, "stop") for prompt, output in responses]
    write_traffic(folder, tenant, completions)


def prompts(split, number, start=0):
    candidates = ((first, 5) for first in count(start))
    return list(islice((prompt for prompt in candidates if split_of(prompt) == split), number))
