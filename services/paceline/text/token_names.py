"""Lists a tokenizer's vocabulary."""

from tokenizers import Tokenizer


def token_names(tokenizer: Tokenizer) -> dict[int, str]:
    """Return all tokens by id, including added ones."""
    size = tokenizer.get_vocab_size(with_added_tokens=True)
    names = {token: name for token in range(size + 1) if (name := tokenizer.id_to_token(token)) is not None}
    if size not in names and len(set(names.values())) == size:
        return names
    # The ids have gaps or duplicates. Sorted, so that every process picks the same token where two share an id.
    return {token: name for name, token in sorted(tokenizer.get_vocab(with_added_tokens=True).items())}
