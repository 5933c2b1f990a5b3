"""Reads from Kubernetes' Go source what OpenAPI omits: protobuf numbers, pointers, `omitempty` and enums."""

import re
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

from table import Field, Flags, package

#: The flags that this module derives.
FLAGS = ("n", "pointer", "always", "null", "enum")

STRUCT = re.compile(r"^type (\w+) struct \{\n(.*?)^\}", re.MULTILINE | re.DOTALL)
#: The name is absent if the field is embedded.
STRUCT_FIELD = re.compile(r"^\t(?:\w+ +)?(?P<type>[^\s/]+) +`(?P<tags>[^`]*)`", re.MULTILINE)
ENUM = re.compile(r"^// \+enum\n(?://.*\n)*type (\w+) ", re.MULTILINE)
CONSTANT = re.compile(r'^(?:\t|const )\w+ +(?:(\w+) += "([^"]*)"|= (\w+)\("([^"]*)"\))', re.MULTILINE)
IMPORT = re.compile(r'^(?:\t|import )(?:(\w+) )?"k8s\.io/([^"]+)"', re.MULTILINE)
#: Scalars whose zero value is serialized as null, like an absent one.
NULLABLE_SCALARS = ("time", "microtime", "bytes")


@dataclass
class GoField:
    #: The path of protobuf numbers through embedded structs; empty for `kind` and `apiVersion`.
    numbers: list[str]
    is_pointer: bool
    omits_empty: bool
    enum: list[str]


@dataclass
class GoFile:
    package: str
    text: str

    @cached_property
    def imports(self) -> dict[str, str]:
        """The imported packages, by the name under which this file uses them."""
        paths = {alias or path.rpartition("/")[2]: path for alias, path in IMPORT.findall(self.text)}
        return {alias: "io.k8s." + path.replace("/", ".") for alias, path in paths.items()}

    @cached_property
    def structs(self) -> dict[str, str]:
        """The body of each struct, by its name."""
        return dict(STRUCT.findall(self.text))

    def resolve(self, go_type: str) -> str:
        """The full name of a type as this file spells it, or of its items."""
        alias, _, name = re.split(r"[\]*]", go_type)[-1].rpartition(".")
        return f"{self.imports.get(alias, self.package)}.{name}"


@cache
def files(root: Path, package_name: str) -> list[GoFile]:
    directory = root.joinpath(*package_name.split(".")[2:])
    paths = [path for path in sorted(directory.glob("*.go")) if not re.search(r"generated|_test\.go", path.name)]
    if not paths:
        raise FileNotFoundError(f"{directory} has no Go files")
    return [GoFile(package_name, path.read_text()) for path in paths]


@cache
def enum_values(root: Path, type_name: str) -> list[str]:
    short_name = type_name.rpartition(".")[2]
    text = "".join(file.text for file in files(root, package(type_name)))
    if short_name not in ENUM.findall(text):
        return []
    constants = [(typed or cast, value or cast_value) for typed, value, cast, cast_value in CONSTANT.findall(text)]
    return sorted({value for owner, value in constants if owner == short_name})


@cache
def fields(root: Path, type_name: str) -> dict[str, GoField]:
    """The fields of a struct by JSON name, including those of the structs that it inlines."""
    found: dict[str, GoField] = {}
    for file in files(root, package(type_name)):
        body = file.structs.get(type_name.rpartition(".")[2], "")
        for declaration in STRUCT_FIELD.finditer(body):
            tags = dict(re.findall(r'(\w+):"([^"]*)"', declaration["tags"]))
            json_name, *options = tags.get("json", "-").split(",")
            numbers = tags.get("protobuf", "").split(",")[1:2]
            field_type = file.resolve(declaration["type"])
            if json_name:
                is_pointer = declaration["type"].startswith("*")
                found[json_name] = GoField(numbers, is_pointer, "omitempty" in options, enum_values(root, field_type))
            elif numbers:
                for name, inner in fields(root, field_type).items():
                    found[name] = GoField(numbers + inner.numbers, inner.is_pointer, inner.omits_empty, inner.enum)
    return found


def flags(go_field: GoField, field: Field, previous: Flags) -> Flags:
    is_scalar = not re.match(r"\[\]|\{\}|any:|io\.", field.shape)
    is_nullable = field.shape.startswith(("[]", "{}")) or go_field.is_pointer
    derived: Flags = {}
    if go_field.numbers:
        derived["n"] = ".".join(go_field.numbers)
    if field.shape == "quantity":
        # `omitempty` has no effect on a struct.
        derived |= {} if go_field.is_pointer else {"always": ""}
    elif is_scalar and field.shape not in NULLABLE_SCALARS:
        if go_field.is_pointer:
            derived["pointer"] = "yes"
        elif not go_field.omits_empty:
            derived["always"] = ""
    elif is_nullable and not go_field.omits_empty:
        derived["null"] = ""
    # On a list the flag is set by hand, where an empty list differs from an absent one.
    if not is_scalar and "pointer" in previous:
        derived["pointer"] = previous["pointer"]
    # The previous values stay, because a constant that is defined by another one is not found.
    values = {value.replace(" ", "_") for value in go_field.enum}
    if "enum" in previous:
        values.update(previous["enum"].split(","))
    if values:
        derived["enum"] = ",".join(sorted(values))
    return derived
