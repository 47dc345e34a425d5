"""The filter, map and reduce stages that ``pipelines`` combines. Each reducer is paired with its return type."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Stage:
    name: str  # its part of the function name
    description: str  # its part of the docstring
    apply: Callable[[Any], Any]


INTEGER_FILTERS = (
    Stage("even", "even {}", lambda x: x % 2 == 0),
    Stage("odd", "odd {}", lambda x: x % 2 == 1),
    Stage("positive", "{} above zero", lambda x: x > 0),
    Stage("negative", "{} below zero", lambda x: x < 0),
    Stage("small", "{} between -5 and 5", lambda x: -5 <= x <= 5),
    Stage("two_digit", "{} with exactly two digits", lambda x: 10 <= abs(x) <= 99),
    Stage("multiple_of_three", "{} that are multiples of three", lambda x: x % 3 == 0),
    Stage("multiple_of_five", "{} that are multiples of five", lambda x: x % 5 == 0),
    Stage("large", "{} larger than 20", lambda x: x > 20),
    Stage("ending_in_seven", "{} whose last digit is 7", lambda x: abs(x) % 10 == 7),
    Stage("without_zero_digit", "{} that do not contain the digit 0", lambda x: "0" not in str(x)),
)

INTEGER_MAPS = (
    Stage("", "", lambda x: x),
    Stage("squared", "square each of them", lambda x: x * x),
    Stage("doubled", "double each of them", lambda x: 2 * x),
    Stage("incremented", "add one to each of them", lambda x: x + 1),
    Stage("absolute", "take the absolute value of each of them", abs),
    Stage("negated", "negate each of them", lambda x: -x),
    Stage("last_digit", "take the last digit of each of them, ignoring signs", lambda x: abs(x) % 10),
    Stage("halved", "divide each of them by two, rounding down", lambda x: x // 2),
    Stage(
        "digit_sum",
        "replace each of them by the sum of its digits, ignoring signs",
        lambda x: sum(map(int, str(abs(x)))),
    ),
    Stage("modulo_four", "take the remainder of each of them when divided by four", lambda x: x % 4),
)

WORD_FILTERS = (
    Stage("starting_with_vowel", "{} that start with a vowel", lambda w: w[0].lower() in "aeiou"),
    Stage("long", "{} with more than four letters", lambda w: len(w) > 4),
    Stage("short", "{} with at most four letters", lambda w: len(w) <= 4),
    Stage("with_e", "{} that contain the letter e", lambda w: "e" in w.lower()),
    Stage("without_a", "{} that do not contain the letter a", lambda w: "a" not in w.lower()),
    Stage("even_length", "{} with an even number of letters", lambda w: len(w) % 2 == 0),
    Stage("capitalized", "{} that begin with an upper-case letter", lambda w: w[0].isupper()),
    Stage("lower_case", "{} that are all in lower case", lambda w: w.islower()),
    Stage("ending_in_consonant", "{} that do not end in a vowel", lambda w: w[-1].lower() not in "aeiou"),
    Stage("without_repeats", "{} in which no letter is repeated", lambda w: len(set(w.lower())) == len(w)),
)

WORD_MAPS = (
    Stage("", "", lambda w: w),
    Stage("reversed", "reverse each of them", lambda w: w[::-1]),
    Stage("upper_case", "turn each of them into upper case", str.upper),
    Stage("lengths_of", "replace each of them by its length", len),
    Stage("first_letters_of", "keep only the first letter of each", lambda w: w[0]),
    Stage("last_letters_of", "keep only the last letter of each", lambda w: w[-1]),
    Stage(
        "vowel_counts_of",
        "replace each of them by its number of vowels",
        lambda w: sum(c in "aeiou" for c in w.lower()),
    ),
    Stage("doubled", "write each of them twice without a space", lambda w: w * 2),
    Stage("without_first_letter", "remove the first letter of each", lambda w: w[1:]),
)

INTEGER_REDUCERS = (
    (Stage("sum_of", "their sum", sum), "int"),
    (Stage("largest", "the largest of them, or 0 if there are none", lambda v: max(v, default=0)), "int"),
    (Stage("smallest", "the smallest of them, or 0 if there are none", lambda v: min(v, default=0)), "int"),
    (Stage("distinct", "how many different values there are", lambda v: len(set(v))), "int"),
    (Stage("sorted", "them in ascending order", sorted), "list[int]"),
    (Stage("descending", "them in descending order", lambda v: sorted(v, reverse=True)), "list[int]"),
    (Stage("backwards", "them in reverse order", lambda v: v[::-1]), "list[int]"),
    (
        Stage(
            "spread_of",
            "the difference between the largest and the smallest, or 0 if there are none",
            lambda v: max(v, default=0) - min(v, default=0),
        ),
        "int",
    ),
    (Stage("first_three", "the first three of them, or all if there are fewer", lambda v: v[:3]), "list[int]"),
    (Stage("joined", "them as a string, separated by commas", lambda v: ",".join(map(str, v))), "str"),
    (Stage("has_repeated", "whether any value occurs more than once", lambda v: len(set(v)) < len(v)), "bool"),
    (Stage("last", "the last of them, or None if there are none", lambda v: v[-1] if v else None), "Optional[int]"),
)

WORD_REDUCERS = (
    (Stage("joined", "them joined by hyphens", "-".join), "str"),
    (Stage("sorted", "them in alphabetical order", sorted), "list[str]"),
    (Stage("backwards", "them in reverse order", lambda v: v[::-1]), "list[str]"),
    (Stage("distinct", "how many different ones there are", lambda v: len(set(v))), "int"),
    (
        Stage(
            "longest",
            "the longest of them, the first one if there are several, or an empty string",
            lambda v: max(v, key=len, default=""),
        ),
        "str",
    ),
    (Stage("total_length_of", "their total length", lambda v: sum(map(len, v))), "int"),
    (
        Stage(
            "counts_of",
            "a dictionary that says how often each of them occurs",
            lambda v: {word: v.count(word) for word in v},
        ),
        "dict[str, int]",
    ),
    (
        Stage("numbered", "them as a list of pairs (position, text), counting from 1", lambda v: list(enumerate(v, 1))),
        "list[tuple[int, str]]",
    ),
    (Stage("first", "the first of them, or None if there are none", lambda v: v[0] if v else None), "Optional[str]"),
    (Stage("concatenated", "them put together without spaces", "".join), "str"),
)
