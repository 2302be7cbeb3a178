"""Recognizes the parts of RabbitMQ's regular expressions (PCRE) that RE2 lacks. Clients have no RE2 to ask."""

import re
from typing import Final

PERMISSION_CHARACTERS_MAX: Final = 4096
SYNTAX_HINT: Final = "use RE2's syntax, with lookahead only as a leading ^(?!...)"
_TOKENS: Final = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]?|[()|]", re.DOTALL)
_ESCAPE_OR_CLASS: Final = re.compile(r"\\[pPx]\{\w*\}|\\[^1-9ZKGRhk]|\[\^?\]?(?:\\.|[^\]\\])*\]?")
_NOT_IN_RE2: Final = {
    "lookahead": r"\(\?[=!]",
    "lookbehind": r"\(\?<[=!]",
    "backreference": r"\\[1-9k]|\(\?P=",
    "atomic group": r"\(\?>",
    "possessive quantifier": r"[*+?}]\+",
    "conditional": r"\(\?\(",
    "recursion": r"\(\?[R&\d]",
    "comment": r"\(\?#",
    "branch reset": r"\(\?\|",
    "escape": r"\\.?",
}


def split_exclusion(pattern: str) -> tuple[str | None, str]:
    """Split `^(?!A)B`, the usual way to exclude names, into a pattern that must not match and one that must."""
    depth = end = 0
    for token in _TOKENS.finditer(pattern) if pattern.startswith("^(?!") else ():
        depth += {"(": 1, ")": -1}.get(token[0], 0)
        if depth < 0 or (not depth and token[0] == "|"):
            return None, pattern
        if not (depth or end):
            end = token.end()
    return (f"^(?:{pattern[4:end]}", f"^(?:{pattern[end:]})") if end else (None, pattern)


def is_malformed(pattern: str) -> bool:
    """Whether it has unbalanced parentheses, or starts like a shell's wildcard."""
    bare = _ESCAPE_OR_CLASS.sub("x", pattern)
    return bare.count("(") != bare.count(")") or bare.startswith(("*", "+", "?"))


def unsupported_syntax(pattern: str) -> str:
    """Name a construct that a node cannot match, or return "". Only the common ones are known."""
    bare = _ESCAPE_OR_CLASS.sub("x", "".join(filter(None, split_exclusion(pattern))))
    for name, syntax in _NOT_IN_RE2.items():
        if found := re.search(syntax, bare):
            return f"RE2 has no {name} {found[0]}"
    return ""
