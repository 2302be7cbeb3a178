"""Matches MQTT's filters, for nodes and tools. `+` stands for one level of a name, and a final `#` for any number."""


def covers(wide: bytes, narrow: bytes) -> bool:
    """Whether the filter `wide` matches every topic that `narrow` does. `narrow` may be a topic."""
    if narrow.startswith(b"$") and wide.startswith((b"+", b"#")):
        return False
    outer = wide.split(b"/")
    # `#` matches the same topics as `+/#`, since every topic has a first level. So `+/#` must cover `#`.
    inner = (b"+/#" if narrow == b"#" else narrow).split(b"/")
    for depth, level in enumerate(outer):
        if level == b"#":
            return True
        if depth == len(inner) or inner[depth] == b"#" or level not in (b"+", inner[depth]):
            return False
    return len(outer) == len(inner)
