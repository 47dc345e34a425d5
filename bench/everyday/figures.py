"""The figures that every comparison prints, paired by conversation."""

from collections.abc import Sequence

from bench.everyday.client import Sample
from bench.everyday.collector import Samples
from bench.everyday.workload import Conversation
from bench.lib import stats


def print_samples(samples: Samples, conversations: Sequence[Conversation]) -> None:
    """Print each side's totals, and a table of the rates by conversation."""
    for name, group in samples.items():
        num_prompt_tokens = sum(sample.num_prompt_tokens for sample in group)
        num_output_tokens = sum(sample.num_output_tokens for sample in group)
        rates = stats.spread([sample.rate for sample in group])
        print(f"{name}: {rates} tokens/s; {num_prompt_tokens} prompt and {num_output_tokens} output tokens")
        print_origins(group)
    print(f"{'tokens/s':32}", *(f"{name:>14}" for name in samples))
    for conversation, *row in zip(conversations, *samples.values(), strict=True):
        print(f"{conversation.name:22}{conversation.kind:10}", *(f"{sample.rate:14.2f}" for sample in row))


def print_origins(samples: Sequence[Sample]) -> None:
    for origin in dict.fromkeys(sample.origin for sample in samples):
        print(f"  {origin}")


def compare(samples: Samples, name: str, reference: str) -> list[float]:
    """Print and return one side's speed as a multiple of another's. The gap shows if a run was resumed much later."""
    pairs = list(zip(samples[name], samples[reference], strict=True))
    ratios = [one.rate / other.rate for one, other in pairs]
    gap_s = max(abs(one.sent_at - other.sent_at) for one, other in pairs)
    print(f"{name} against {reference}: {stats.spread(ratios)}; pairs at most {gap_s / 60:.0f} minutes apart")
    decoding = [one.decode_rate / other.decode_rate for one, other in pairs if one.decode_rate and other.decode_rate]
    if decoding:
        print(f"  decoding alone: {stats.spread(decoding)}")
    return ratios


def print_same_answers(samples: Samples, name: str, reference: str) -> None:
    """A release with other rounding samples other text, which adds noise to a comparison."""
    same = [one.tokens == other.tokens for one, other in zip(samples[name], samples[reference], strict=True)]
    print(f"answers that are the same on both sides: {sum(same)} of {len(same)}")
