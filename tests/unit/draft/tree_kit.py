"""Helpers that grow and read trees of drafts."""

from array import array
from itertools import takewhile

from paceline.drafters.interface import AheadRequest, DraftRequest
from paceline.speculation.tree_timing import TreeSchedule

SEPARATOR = 2**32 - 1
MAX_RUNS = 2000  # a drafter that needs more never goes idle


def unpack(paths):
    unpacked = []
    for token in array("I", paths.tokens):
        if token == SEPARATOR:
            unpacked.append(())
        else:
            unpacked[-1] += (token,)
    return unpacked


def paths_of(tree):
    return [path for paths in tree.proposers if paths.drafter == "model" for path in unpack(paths) if path]


def continuations(tree):
    """Yield each of the model's paths as the tokens that select it, and the drafts that follow them."""
    paths = paths_of(tree)
    for index, path in enumerate(paths):
        depth = max((_num_shared(path, earlier) + 1 for earlier in paths[:index]), default=0)
        assert depth <= len(path), f"{path} repeats an earlier path"
        if path[depth:]:
            yield path[:depth], path[depth:]


def _num_shared(first, second):
    return sum(takewhile(bool, map(int.__eq__, first, second)))


def random_commit(rng, tree, vocab_size):
    """Mostly follow a path for a while. Sometimes leave the tree, or run far beyond it."""
    path = rng.choice(paths_of(tree) or [()])
    followed = path[: rng.randint(1, 6)]
    num_others = rng.choices([0, 1, 3, 20, 40], [60, 30, 6, 2, 2])[0]
    return [*followed, *rng.choices(range(vocab_size), k=num_others if followed else 1)]


class Trees:
    """Keeps standing requests for a drafter, as its lane does. Time advances only when the drafter reads it."""

    def __init__(self, drafter):
        self.drafter = drafter
        self.requests = {}
        self.latest = {}
        self.now = 0.0
        self.tick_s = 1e-3  # a draft step
        self.step_s = 1.0  # the verifier's

    def request(self, state, *, k=4, max_branches=6, **limits):
        limits = DraftRequest(state.session_id, len(state.tokens), k, **limits)
        self.requests[state.session_id] = AheadRequest(limits, 1, max_branches, TreeSchedule(self.now, 1.0))

    def close(self, state):
        self.requests.pop(state.session_id, None)
        self.drafter.close(state.session_id)

    def step(self):
        """Run one pass, after which every tree that has changed is due."""
        self.now += 10.0
        for request in self.requests.values():
            request.schedule = TreeSchedule(self.now, self.step_s)
        self.drafter.prefill()
        result = self.drafter.draft_ahead(list(self.requests.values()), self._clock, lambda: True)
        self.latest |= {request.limits.session_id: tree for request, tree in result.trees}
        return result

    def grow(self, max_steps=None):
        """Step until the drafter is idle, and return the latest trees by session id."""
        for _ in range(max_steps or MAX_RUNS):
            self.step()
            if not self.drafter.ahead_pending and not self.drafter.prefill_pending:
                return self.latest
        assert max_steps, "the drafter never went idle"
        return self.latest

    def _clock(self):
        self.now += self.tick_s
        return self.now
