"""Draft models whose tokenizer differs from the target's. Text crosses between the vocabularies as bytes."""
