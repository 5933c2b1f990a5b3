"""Reads and writes the schema table. docs/adding-a-kind.md describes its format."""

from dataclasses import dataclass, field
from pathlib import Path

#: The order of a field's flags on its line.
FLAG_ORDER = (
    *("required", "key", "patch", "list", "keys", "map", "default"),
    *("n", "pointer", "value", "always", "null", "closed", "gang", "enum"),
)

#: Flags by name. One without a value, such as `required`, maps to the empty string.
Flags = dict[str, str]


@dataclass
class Field:
    shape: str
    flags: Flags


@dataclass
class Type:
    flags: Flags
    fields: dict[str, Field] = field(default_factory=dict)


#: Types by their full name, such as `io.k8s.api.core.v1.Pod`.
Table = dict[str, Type]


def package(type_name: str) -> str:
    """The Go package with its version, such as `io.k8s.api.core.v1`."""
    return type_name.rpartition(".")[0]


def file_name(type_name: str) -> str:
    """All versions of an API group share a file."""
    return type_name.split(".")[-3] + ".txt"


def parse_flags(words: list[str]) -> Flags:
    return {name: value for name, _, value in (word.partition("=") for word in words)}


def format_flags(flags: Flags) -> list[str]:
    return [f"{name}={flags[name]}" if flags[name] else name for name in sorted(flags, key=FLAG_ORDER.index)]


def read(directory: Path) -> Table:
    table: Table = {}
    for path in sorted(directory.glob("*.txt")):
        for line in path.read_text().splitlines():
            first, second, *flags = line.split()
            if not line.startswith(" "):
                current = table[second] = Type(parse_flags(flags))
            else:
                current.fields[first] = Field(second, parse_flags(flags))
    return table


def render(table: Table) -> dict[str, str]:
    """The text of each file, by its name."""
    files: dict[str, str] = {}
    for name, definition in sorted(table.items()):
        lines = [["type", name, *format_flags(definition.flags)]]
        for field_name, entry in sorted(definition.fields.items()):
            lines.append(["", field_name, entry.shape, *format_flags(entry.flags)])
        text = "".join(" ".join(words) + "\n" for words in lines)
        files[file_name(name)] = files.get(file_name(name), "") + text
    return files
