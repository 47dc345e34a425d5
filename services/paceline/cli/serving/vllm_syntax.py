"""Lets ``paceline serve`` read a command line that was written for ``vllm serve``."""

from collections import deque
from collections.abc import Collection, Mapping, Sequence

import click

from paceline.common.config.spelling import misspelt
from paceline.local.vllm_launch import parse_context_length

DTYPE_SYNONYMS = {"auto": None, "half": "float16", "float": "float32"}
_LIST_OPTIONS = ("--api-key", "--served-model-name")
_DETECTED = "it is detected from the chat template; to override that, use --set router."
# Options of `vllm serve` that must not go after `--`, with what to do instead.
_REPLACEMENTS = {
    "--allowed-origins": "use --set 'router.http_origins=[ORIGIN]'",
    "--api-server-count": "use --routers",
    "--chat-template-content-format": "leave it out; it is detected from the chat template",
    "--data-parallel-size": "use --verifiers",
    "-dp": "use --verifiers",
    "--disable-log-requests": "leave it out",
    "--disable-uvicorn-access-log": "leave it out",
    "--download-dir": "set HF_HOME",
    "--enable-auto-tool-choice": "tool calls are always enabled",
    "--enable-lora": "merge the adapter into its base model",
    "--enable-prefix-caching": "prefix caching is on by default",
    "--hf-token": "set HF_TOKEN",
    "--lora-modules": "merge the adapter into its base model",
    "--no-enable-prefix-caching": "use --set verifier.share_prefixes=false",
    "--pipeline-parallel-size": "use tensor parallelism: -- --tensor-parallel-size=N",
    "-pp": "use tensor parallelism: -- --tensor-parallel-size=N",
    "--reasoning-parser": f"{_DETECTED}reasoning_parser=NAME",
    "--revision": "name the model as OWNER/NAME@REVISION",
    "--ssl-ca-certs": "use --set router.ingress_tls.ca_file=FILE",
    "--ssl-certfile": "use --set router.ingress_tls.cert_file=FILE",
    "--ssl-keyfile": "use --set router.ingress_tls.key_file=FILE",
    "--tokenizer": "the tokenizer is always the model's own",
    "--tool-call-parser": f"{_DETECTED}tool_format=NAME",
    "--uds": "use --host and --port",
    "--uvicorn-log-level": "leave it out; the logs are in --log-dir",
}


class ServeCommand(click.Command):
    """Also accepts a positional model, several values after one option, and underscores in option names."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not ctx.resilient_parsing:  # shell completion parses unfinished command lines
            options = (param for param in self.get_params(ctx) if isinstance(param, click.Option))
            takes_value = {name: not one.is_flag for one in options for name in (*one.opts, *one.secondary_opts)}
            args = _to_click_syntax(args, takes_value)
        return super().parse_args(ctx, args)


def _to_click_syntax(args: Sequence[str], takes_value: Mapping[str, bool]) -> list[str]:
    remaining = deque(args)
    rewritten: list[str] = []
    models: list[str] = []
    has_list = False
    while remaining and remaining[0] != "--":
        word = remaining.popleft()
        if not word.startswith("-"):
            models.append(word)
            continue
        name, equals, value = word.partition("=")
        name = name.replace("_", "-")
        if name not in takes_value:
            raise _unknown_option(name, takes_value)
        rewritten.append(name + equals + value)
        if equals or not takes_value[name]:
            continue
        # With an unset shell variable, the next option would otherwise become the API key.
        if not remaining or (name in _LIST_OPTIONS and remaining[0].startswith("-")):
            raise click.BadOptionUsage(name, f"Option '{name}' requires an argument.")
        rewritten.append(remaining.popleft())
        while name in _LIST_OPTIONS and remaining and not remaining[0].startswith("-"):
            rewritten += [name, remaining.popleft()]
            has_list = True
    num_models = len(models) + any(word.partition("=")[0] == "--model" for word in rewritten)
    if num_models > 1:  # the words are not quoted, since one may be a misplaced key
        raise click.UsageError(f"Expected one model, as MODEL or with --model, got {num_models}.")
    if has_list and not num_models:
        raise click.UsageError(f"Put MODEL first, since {' and '.join(_LIST_OPTIONS)} take all the words after them.")
    return [*(f"--model={model}" for model in models), *rewritten, *remaining]


def _unknown_option(name: str, known: Collection[str]) -> click.NoSuchOption:
    if name in _REPLACEMENTS:
        return click.NoSuchOption(name, f"No such option: {name}; {_REPLACEMENTS[name]}.")
    if meant := misspelt(name, known):
        return click.NoSuchOption(name, f"No such option: {name}. Did you mean {meant}?")
    if meant := misspelt(name, _REPLACEMENTS):
        return click.NoSuchOption(name, f"No such option: {name}. For {meant}, {_REPLACEMENTS[meant]}.")
    advice = f"vLLM's engine arguments go after --, as in `paceline serve MODEL -- {name} ...`."
    question = f" Did you mean {meant}?" if (meant := misspelt(name, known, min_similarity=0.75)) else ""
    return click.NoSuchOption(name, f"No such option: {name}.{question} {advice}")


def read_context_length(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    try:
        return None if text is None else parse_context_length(text)
    except ValueError:
        expected = "a number of tokens such as 8192, 32k (32,000) or 32K (32,768), or `auto`"
        raise click.BadParameter(f"expected {expected}, got {text!r}") from None


def read_dtype(_context: click.Context, _option: click.Parameter, name: str | None) -> str | None:
    return name and DTYPE_SYNONYMS.get(name, name)


def read_host(_context: click.Context, _option: click.Parameter, host: str) -> str:
    return host.removeprefix("[").removesuffix("]")
