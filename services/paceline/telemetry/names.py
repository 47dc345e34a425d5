"""Names of spans, span attributes and OTLP metrics.

``gen_ai.*``, ``service.*`` and ``error.*`` follow OpenTelemetry's semantic conventions (GenAI: status Development).
The trace of one request::

    paceline.generate                     router: the request
      paceline.queue, .tokenize, …        router: its consecutive phases
      paceline.decode                     router: a stretch of tokens, with their models

The level ``round`` adds the first of these, and ``step`` adds all::

      paceline.round                      router: draft → verify → commit
        paceline.draft                    draft worker
        paceline.verify ──link──┐         verifier: the round's share of one step
    paceline.step ◀─────────────┘         verifier: one forward pass for all sessions; a separate trace, linked back
"""

SCHEMA_URL = "https://opentelemetry.io/schemas/1.41.0"  # the first that has all the attributes below

# Spans
GENERATE = "paceline.generate"  # one choice on one model, from its arrival to its last token
QUEUE = "paceline.queue"  # checks, and the wait for a budget and a concurrency slot on the router
TOKENIZE = "paceline.tokenize"  # decoding the images, and rendering and tokenizing the prompt
VERIFIER_QUEUE = "paceline.verifier_queue"  # opening the session, and the wait for a step with room for it
CACHE_LOAD = "paceline.cache_load"  # finding the prefix in the cache tiers, and loading it
ENCODE_IMAGES = "paceline.encode_images"  # the native engine's vision tower; on vLLM that is part of the prefill
DRAFT_WAIT = "paceline.draft_wait"  # the wait for drafts before a prefill
PREFILL = "paceline.prefill"  # from the first step on a verifier to its first token
DECODE = "paceline.decode"  # consecutive rounds on one verifier
FAILOVER = "paceline.failover"  # from the last token of one verifier until the session is open again
TOOL_CALL = "paceline.tool_call"  # the model writes a call; it overlaps decoding
ROUND = "paceline.round"  # one round of one session; carries the per-token arrays
DRAFT = "paceline.draft"  # one session's share of a drafter run
VERIFY = "paceline.verify"  # one session's share of a step; a round that needs prefill has several
STEP = "paceline.step"  # one forward pass of the target; recorded only if it contains a traced round
GUARDRAIL = "paceline.guardrail"  # one guardrail decision, under the request that caused it; its event has the message
AUTOSCALE = "paceline.autoscale"  # one autoscaler decision; its event has the message
REASON = "paceline.reason"  # attribute of paceline.autoscale and paceline.failover

# Resource
SERVICE_NAME = "service.name"  # paceline-router, paceline-draft, paceline-verifier or paceline-autoscaler
SERVICE_INSTANCE_ID = "service.instance.id"  # the process's incarnation
SERVICE_VERSION = "service.version"

# GenAI conventions, on paceline.generate
OPERATION_NAME = "gen_ai.operation.name"  # `chat` if the request has messages, otherwise `text_completion`
PROVIDER_NAME = "gen_ai.provider.name"  # always `paceline`
REQUEST_MODEL = "gen_ai.request.model"  # as named by the client
# Sampling options are the effective ones once a session exists, and before that only those that the client set.
REQUEST_TEMPERATURE = "gen_ai.request.temperature"
REQUEST_TOP_P = "gen_ai.request.top_p"
REQUEST_TOP_K = "gen_ai.request.top_k"
REQUEST_MAX_TOKENS = "gen_ai.request.max_tokens"
REQUEST_SEED = "gen_ai.request.seed"  # omitted if it does not fit a signed 64-bit integer
TOOL_DEFINITIONS = "gen_ai.tool.definitions"  # JSON with the type and name of each available tool
INPUT_MESSAGES = "gen_ai.input.messages"  # the last messages as JSON; only under the content policy `text`
# The response, likewise. Other content policies record only the names of called tools.
OUTPUT_MESSAGES = "gen_ai.output.messages"
RESPONSE_ID = "gen_ai.response.id"  # such as `chatcmpl-…`; over gRPC, the request id
TIME_TO_FIRST_CHUNK = "gen_ai.response.time_to_first_chunk"  # seconds until the first token was committed
RESPONSE_MODEL = "gen_ai.response.model"  # the target model
RESPONSE_FINISH_REASONS = "gen_ai.response.finish_reasons"  # `stop` or `length`, one per choice
USAGE_INPUT_TOKENS = "gen_ai.usage.input_tokens"
USAGE_OUTPUT_TOKENS = "gen_ai.usage.output_tokens"
USAGE_CACHED_TOKENS = "gen_ai.usage.cache_read.input_tokens"
USAGE_REASONING_TOKENS = "gen_ai.usage.reasoning.output_tokens"  # omitted if 0
ERROR_TYPE = "error.type"  # class of the error that ended the span; the span's status may have the message

# GenAI conventions, on paceline.tool_call
TOOL_NAME = "gen_ai.tool.name"
TOOL_CALL_ID = "gen_ai.tool.call.id"

# Identifiers
REQUEST_ID = "paceline.request_id"  # as returned to the client
TENANT = "paceline.tenant"
SESSION_ID = "paceline.session_id"
CHOICE = "paceline.choice"  # omitted if 0
PROMPT_INDEX = "paceline.prompt_index"  # within a batch; omitted if 0

# On paceline.generate, if the request named a route. Each model that is tried has its own span.
ROUTE = "paceline.route"  # the alias
ROUTE_VERSION = "paceline.route.version"  # version and hash of the routes file
ROUTE_RULE = "paceline.route.rule"  # omitted if no rule matched
ROUTE_FALLBACK = "paceline.route.fallback"  # why the selected model did not answer; omitted unless this is a fallback
ROUTE_FAILED_MODELS = "paceline.route.failed_models"  # the models tried before, comma-separated

# Request totals, on paceline.generate
ROUNDS = "paceline.rounds"  # rounds whose verdict arrived
MISSED_DRAFTS = "paceline.missed_drafts"  # rounds that requested a draft and continued without one
TAU = "paceline.tau"  # mean committed tokens per round that verified a draft; omitted if there was no such round
DRAFTERS = "paceline.drafters"  # whose drafts were verified; sorted and comma-separated, as Jaeger cannot search arrays
AUTHORS = "paceline.authors"  # the models of the first tokens, as `small×3 big×1`; whole on each stretch and round
TOKENS_BY_MODEL = "paceline.tokens_by_model"  # of the whole output, as `small×1400 big×600`
IMAGES = "paceline.images"  # JSON list of sizes, positions, tokens and preparation times; under `text`, digests too
FAILOVERS = "paceline.failovers"  # omitted if 0
# Any of the next four, or paceline.lossy, causes a request to be traced even if it was not sampled.
FAILED = "paceline.failed"
SLOW = "paceline.slow"
RESUMED = "paceline.resumed"  # by the client on this router, or by the router on another verifier
DRIFT = "paceline.drift"  # a guardrail had fired on its drafter, or made a decision because of this request

# Attribute name prefixes, on paceline.generate
SECONDS = "paceline.seconds."  # + a phase, such as `queue`: its total, unless that rounds to 0 ms
VERSIONS = "paceline.version."  # + `config` (hash of the router's configuration) or `guardrails` (version and hash)
BAGGAGE = "paceline.baggage."  # + each key of the client's W3C baggage
CUT = "paceline.cut."  # + what was truncated: `rounds`, `authors` (tokens), message `parts` and `characters`, `baggage`

# On paceline.decode, with MODEL_ID (the target) and VERIFIER, and after drafting VERIFIED, ACCEPTED and MISSED_DRAFTS
DECODE_POSITION = "paceline.decode.position"  # zero-based index of its first token in the output
DECODE_ROUND_ID = "paceline.decode.round_id"  # of its first round; the others follow consecutively
# A word for each round, such as `T 0:AAC`: the index of its proposer, if any, and the initial of each token's source.
DECODE_ROUNDS = "paceline.decode.rounds"
DECODE_PROPOSERS = "paceline.decode.proposers"  # JSON list of [drafter, model id]
DECODE_DRAFT_WAIT_US = "paceline.decode.draft_wait_us"  # total time that the router waited for drafts
DECODE_LONGEST_GAP_US = "paceline.decode.longest_gap_us"  # between two rounds, unless the client was slow to read
# Only under the content policy `text`:
DECODE_IDS = "paceline.decode.token_ids"  # separated by spaces
TEXT = "paceline.text"  # for searching; it repeats the start of a word that began in the previous stretch
WORDS = "paceline.words"  # JSON object with the position, models and text of each run of tokens
DECODE_TEXT_LENGTHS = "paceline.decode.text_lengths"  # characters of each token

# On paceline.round. Drafted, verified and accepted are also on paceline.generate, as totals.
ROUND_ID = "paceline.round.id"  # increases with each round of a lease
LEASE_EPOCH = "paceline.lease.epoch"  # increases each time the session is opened
DRAFTED = "paceline.drafted"  # draft tokens proposed
VERIFIED = "paceline.verified"  # draft tokens verified
ACCEPTED = "paceline.accepted"  # draft tokens accepted
TRIMMED = "paceline.trimmed"  # draft tokens that the verifier left out of its step
AHEAD = "paceline.draft.ahead"  # `hit`, `miss` or `absent`; omitted unless the draft was requested ahead
HIDDEN_DRAFT_US = "paceline.round.hidden_draft_us"  # estimated draft time that a hit saved
LOSSY = "paceline.lossy"  # relaxed acceptance committed a draft token that differs from the target's own sample
DRAFTER = "paceline.drafter"
MISSED_DRAFT = "paceline.missed_draft"  # a requested draft did not arrive in time
DRAFT_WAIT_US = "paceline.round.draft_us"  # time the router waited for the draft
VERIFY_WAIT_US = "paceline.round.verify_us"  # time the router waited for the verdict
NETWORK_US = "paceline.round.network_us"  # time of both round trips that the workers do not account for
DRAFT_WORKER = "paceline.draft.worker"  # address
VERIFIER = "paceline.verifier"  # address; on paceline.failover, of the verifier that was left
VERIFIER_CHOSEN_FOR = "paceline.verifier.chosen_for_tokens"  # expected cached tokens; 0 if chosen as least loaded

# Parallel arrays over a round's committed tokens, on paceline.round.
COMMITTED_IDS = "paceline.token.ids"  # only under the content policy `text`
COMMITTED_POSITIONS = "paceline.token.positions"  # zero-based index in the output
COMMITTED_SOURCES = "paceline.token.sources"  # accepted, corrected, bonus or target_only
COMMITTED_MODEL_IDS = "paceline.token.model_ids"  # the proposer for an accepted token, otherwise the target
COMMITTED_VERIFIER_IDS = "paceline.token.verifier_model_id"  # the target that committed the token

# On worker spans
MODEL_ID = "paceline.model_id"
DRAFT_ASKED = "paceline.draft.asked"  # draft tokens requested by the router (K)
DRAFT_SESSIONS = "paceline.draft.sessions"  # sessions in the drafter run
VERIFY_ROWS = "paceline.verify.rows"  # tokens of the step that belong to this round
VERIFY_REUSED = "paceline.verify.reused"  # tokens found in the KV cache when the session was opened
STEP_ID = "paceline.step.id"
STEP_SESSIONS = "paceline.step.sessions"
STEP_TRACED = "paceline.step.traced"  # sessions in the step whose rounds are traced; the first 128 are linked
STEP_ROWS = "paceline.step.rows"  # tokens in the forward pass, excluding padding
STEP_DURATION_US = "paceline.step.duration_us"

# OTLP metrics of live capture, described in metrics.CAPTURE_METRICS, and their attributes
CAPTURE_SAMPLES = "paceline.capture.samples"
CAPTURE_TOKENS = "paceline.capture.tokens"
CAPTURE_BYTES = "paceline.capture.bytes"
CAPTURE_DROPPED = "paceline.capture.dropped"
CAPTURE_MEMORY = "paceline.capture.memory"  # `verifier.capture.memory_bytes` bounds each stage
CAPTURE_STAGE = "paceline.capture.stage"  # `serving` (running sessions) or `waiting` (samples queued for writing)
# `memory`: the memory limit was reached. `disk`: the write failed. `elsewhere`: part of the session was computed before
# it was selected. `empty`: the session ended without any final output from the target.
DROP_REASON = "paceline.capture.reason"
