"""Reads and checks everything that the options name, before any weights are downloaded or loaded."""

from collections.abc import Sequence
from dataclasses import replace

from paceline.common.files.prompts import Prompt, load_prompts
from paceline.common.types.params import SamplingParams
from paceline.engine.devices import require_device
from paceline.engine.loader import names
from paceline.evaluation.advisor.advice import Target
from paceline.evaluation.advisor.candidates import ModelFiles, given_candidates, select_candidates, suggested_candidates
from paceline.evaluation.advisor.gpu_costs import read_gpu_report
from paceline.evaluation.advisor.hardware import EstimatedGpu, Hardware, LocalCpu, ReportedGpu
from paceline.evaluation.advisor.options import DEFAULT_MAX_TOKENS, Options
from paceline.evaluation.advisor.progress import RunProgress
from paceline.evaluation.advisor.recording import Exchange
from paceline.evaluation.advisor.run import Job
from paceline.evaluation.advisor.workload import count_kinds, encode_prompt, read_audited, stratified_sample
from paceline.local.gpu.cards import CARDS
from paceline.local.spec import NO_MODEL
from paceline.router.audit.filters import parse_since, request_filter
from paceline.router.audit.reading import Search
from paceline.text.codec import TextCodec

MAX_PROMPTS_PER_FILE = 10_000  # the sample is drawn from these


def prepare_job(options: Options, progress: RunProgress) -> Job:
    """Raises InvalidRequest for invalid input, and Unavailable if a model's files cannot be fetched now."""
    sampling = SamplingParams(options.temperature or 0.0, max_tokens=options.max_tokens or DEFAULT_MAX_TOKENS)
    require_device(options.device, "--device")
    report = None if options.gpu_report is None else read_gpu_report(options.gpu_report)
    on_gpu = options.gpu is not None or report is not None
    model_id = names.parse(options.model).model_id
    target = Target(
        options.model, model_id, options.weights or "", "vllm" if on_gpu else "native", options.tensor_parallel_size
    )
    given = given_candidates(options.draft_models, options.checkpoints)
    prompts, counts = _sample_prompts(options, progress)
    exchanges = _read_audit_log(options, model_id, progress)
    with progress.phase("check", "checking models and tokenizers"):
        files = ModelFiles(options.model, progress.on_loader_line)
        hardware: Hardware = LocalCpu(options.threads)
        if report is not None:
            hardware = ReportedGpu(report, target, files)
        elif options.gpu is not None:
            hardware = EstimatedGpu(CARDS[options.gpu], files, options.tensor_parallel_size)
        suggests = not given if options.suggest is None else options.suggest
        suggested = suggested_candidates(target, files, shipped=NO_MODEL not in options.checkpoints) if suggests else []
        if report is not None and suggests:
            suggested = [*given_candidates([report.draft_model], ()), *suggested]
        candidates, skipped = select_candidates(target, files, given, suggested, hardware.check)
        codec = TextCodec(files.target_tokenizer())
    if options.temperature is None:
        sampling = replace(sampling, temperature=codec.sampling.get("temperature", SamplingParams().temperature))
    origin = f"generated at temperature {sampling.temperature:g}, up to {sampling.max_tokens} tokens"
    encoded = [
        replace(encode_prompt(kind, prompt, codec, sampling), kind_count=counts[kind]) for kind, prompt in prompts
    ]
    return Job(
        target,
        files,
        hardware,
        exchanges or encoded,
        "from the audit log" if exchanges else origin,
        candidates,
        skipped,
        required=[candidate.model or candidate.method for candidate in given],
        loads=options.streams,
        hourly_price=options.hourly_price,
        device=options.device,
        threads=options.threads,
        verifiers=options.verifiers,
        confirms=options.confirm and not on_gpu,
    )


def _sample_prompts(options: Options, progress: RunProgress) -> tuple[Sequence[tuple[str, Prompt]], dict[str, int]]:
    """Return a sample with its kinds, and the number of prompts of each kind that it was drawn from."""
    if options.prompts is None:
        return (), {}
    by_file = options.prompts.is_dir()
    prompts = [
        (prompt.source if by_file else prompt.label, prompt)
        for prompt in load_prompts(options.prompts, options.prompt_format, limit=MAX_PROMPTS_PER_FILE)
    ]
    sample = stratified_sample(prompts, options.limit)
    if len(sample) < len(prompts):
        progress.note(f"sampled {len(sample)} of {len(prompts)} prompts; a higher --limit narrows the intervals")
    if any(len(prompt.turns) > 1 for _, prompt in sample):
        progress.note("only the first turn of each conversation is used")
    return sample, count_kinds(prompts)


def _read_audit_log(options: Options, model_id: str, progress: RunProgress) -> Sequence[Exchange]:
    if options.audit is None:
        return ()
    since_s = parse_since(options.since)
    search = Search(
        on_unreadable=lambda path, error: progress.note(f"could not read all of the audit log: {error}"), since=since_s
    )
    wanted = request_filter(since_s, options.tenant)
    with progress.phase("check", "reading the audit log"):
        return read_audited(options.audit, model_id, wanted, search, limit=options.limit, note=progress.note)
