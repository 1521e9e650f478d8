r"""Splits a line of `raftcache shell` into words, without ever dropping a character that may be part of a value.

A POSIX shell, and so `shlex`, turns `C:\temp\new` into `C:tempnew` and `{"a":1}` into `{a:1}`. Here a word is one of:
- quoted, with the meaning that it has in a POSIX shell: `'a b'`, `"say \"hi\""`, `--value='a b'`, `'it'\''s'`;
- bare, and taken as it is: JSON, or text in which no backslash or apostrophe could be meant as quoting.

Any other word, such as `user:"42"`, `a\ b` or `"\\host\share"`, has two plausible meanings, and is rejected.
"""

import json
import re
import shlex

_SINGLE = r"'[^']*'"
_DOUBLE = r'"(?:[^"\\]|\\["\\])*+"|"(?:[^"\\]|\\[^\\])*+"'
"""Matches double quotes in which either every backslash is an escape, or none is doubled."""
_QUOTED = re.compile(rf"""(?:--[\w-]+=)?(?:{_SINGLE}(?!')|(?:{_DOUBLE})(?!")|\\')++(?![^ \t])""")
"""Matches a quoted word. `'it''s'` is none, because SQL and CSV mean a quote by that, and a shell means nothing."""
_PLAIN = re.compile(r"""(?:[^'"\\]|\\(?=\w)|(?<=\w)'(?=\w))+""")
_BARE = re.compile(r"[^ \t]+")


def split_words(line: str) -> list[str]:
    """Returns the words of `line` up to a comment, which begins with `#` as a word of its own or at the line's start.

    Raises: `ValueError` for an ambiguous word. The message does not repeat the word, which may be a secret.
    """
    words: list[str] = []
    position = 0
    while bare := _BARE.search(line, position):
        if bare[0] == "#" or (not words and bare[0].startswith("#")):
            break
        if quoted := _QUOTED.match(line, bare.start()):
            words += shlex.split(quoted[0])
        elif _PLAIN.fullmatch(bare[0]) or _is_json(bare[0]):
            words.append(bare[0])
        else:
            raise ValueError(
                f"the word at column {bare.start() + 1} has an unclosed or ambiguous quote or backslash; "
                """put the whole word in single quotes, as in '{"a": 1}' or 'C:\\my files'"""
            )
        position = (quoted or bare).end()
    return words


def _is_json(word: str) -> bool:
    try:
        return isinstance(json.loads(word), dict | list)
    except (ValueError, RecursionError):
        return False
