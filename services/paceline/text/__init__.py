"""Tokenizers, chat templates, detokenization, stop strings, tool-call parsers and the tokenizer process pool."""
