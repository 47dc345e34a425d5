"""A scripted round engine, and ways to drive any round engine in the test's own process."""

import threading
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace

from paceline.common.types.messages import TokenLogprobs
from paceline.engine.interface import Scores
from paceline.engine.round_engine import BatchResult, EngineFailed, OutputDetails, StepFeatures
from paceline.engine.round_requests import NO_DRAFTS, RoundRequest, RoundRequests
from paceline.speculation.step_shape import RowOffer
from paceline.verifier.delegating.process.channel import Sockets
from paceline.verifier.delegating.process.client import RemoteEngine, wait_until_loaded
from paceline.verifier.delegating.process.images import serve_images
from paceline.verifier.delegating.process.server import EngineServer
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.sessions import VerifierLimits

from tests.support.waiting import PATIENCE_S
from tests.unit.verifier.verifier_kit import ScriptedEngine, Words, next_token


def finished(value):
    future = Future()
    future.set_result(value)
    return future


@dataclass
class ScriptedRoundEngine:
    """Holds at most ``slots`` requests. A position's features are its token, as one byte."""

    slots: int = 8
    max_draft_tokens: int = 4
    ignores_drafts: bool = False
    rounding: float = 0.0  # added to logprobs per row of the step
    broken: bool = False
    grammar: Future | None = None  # of every request that has one
    computed: dict = field(default_factory=dict)
    info = ScriptedEngine(features={"projector": 1}).info

    def __post_init__(self):
        self.requests = RoundRequests(
            RoundRequest, self.info, lambda _: self.grammar, lambda request: self.computed.pop(request.request_id, None)
        )

    @property
    def is_idle(self):
        return not self.requests.has_work

    def cost_curve(self):
        return ()

    def update(self, update):
        self.requests.update(update)

    def step(self, wait=None, select=None):
        if self.broken:
            raise EngineFailed("a worker died")
        self.requests.admit_compiled()
        drafts = {}
        for request in list(self.requests.runnable):
            try:
                drafts[request] = request.next_drafts() if request.request_id in self.computed else NO_DRAFTS
            except RuntimeError as error:
                self.requests.fail(request, error)
        offers = [RowOffer(len(item.tokens)) for item in drafts.values()]
        result = BatchResult(failures=self.requests.take_failures())
        widths = select(offers, ()) if select else [offer.num_tokens for offer in offers]
        for (request, item), width in zip(drafts.items(), widths, strict=True):
            if request.request_id in self.computed or len(self.computed) < self.slots:
                self._verify(request, item._replace(tokens=item.tokens[:width]), result)
        result.duration_s = 0.01 * bool(result.request_ids)
        result.num_blocked = len(drafts) - len(result.request_ids)
        result.num_used_kv_tokens = sum(self.computed.values())
        return result

    def _verify(self, request, drafts, result):
        source = request.source
        start = self.computed.get(request.request_id, 0)
        tokens = list(request.tokens)
        for draft in (*drafts.tokens, None):
            position = len(tokens) - source.prompt_len
            tokens.append(next_token(tuple(tokens[-3:]), source.sampling, position, source.choice))
            if tokens[-1] != draft or self.ignores_drafts:
                break
        self.computed[request.request_id] = len(tokens) - 1
        rows = bytes([*request.tokens[start:], *drafts.tokens])
        sampled = tuple(tokens[len(request.tokens) :])
        logprobs = tuple(TokenLogprobs(-token - self.rounding * len(rows), 1) for token in sampled)
        scores = Scores(samples=logprobs if source.sampling.logprobs else ())
        features = StepFeatures(start, {"projector": memoryview(rows)})
        result.request_ids.append(request.request_id)
        result.tokens.append(sampled)
        result.widths.append(len(drafts.tokens))
        result.head_drafts.append(0)
        result.details[request.request_id] = OutputDetails(len(request.tokens) - start, None, scores, features)
        result.num_decode_rows += len(rows)
        if drafts.chosen is not None:
            result.chosen_drafts[request.request_id] = drafts.chosen
        self.requests.commit(request, sampled)


def make_verifier(head=None, **options):
    engine = ScriptedRoundEngine(**options)
    info = replace(engine.info, head=head)
    return DelegatingVerifier(info, limits=VerifierLimits(), incarnation="inc-1", detokenizer=Words), engine


def send_update(verifier, engine, now=0.0):
    if (update := verifier.take_update(now)) is not None:
        engine.update(update)


def run_step(verifier, engine, now=0.0, meanwhile=lambda: None):
    """Run the engine's or the verifier's next step, if there is one. Return its results and its report."""
    if not isinstance(verifier, DelegatingVerifier):
        if (plan := verifier.plan(now)) is None:
            return [], None
        result = engine.step(plan)
        meanwhile()
        output, report = verifier.complete(plan, result, now), verifier.report(plan, result.duration_s)
    else:
        send_update(verifier, engine, now)
        if engine.is_idle and not verifier.has_answerable_rounds:
            return [], None
        result = None if engine.is_idle else engine.step()
        meanwhile()
        output, report = verifier.complete(result, now)
    verifier.check_integrity()
    return output.results, report


def step(verifier, engine, now=0.0, meanwhile=lambda: None):
    """Return the outcomes by session id."""
    return {item.fence.session_id: item.outcome for item in run_step(verifier, engine, now, meanwhile)[0]}


@contextmanager
def in_thread(engine, block_cache=None, images=None, call_timeout_s=PATIENCE_S):
    """Serve an engine as its own process would, and yield the verifier's end."""
    ours, theirs = Sockets.pair()

    def serve():
        if images is not None:
            serve_images(images, theirs)
        with suppress(EngineFailed):
            EngineServer(engine, block_cache, theirs).run({})
        theirs.shut_down()
        theirs.close()

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    with closing(RemoteEngine(ours, wait_until_loaded(ours, print), thread.join, call_timeout_s)) as remote:
        yield remote
