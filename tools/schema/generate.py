"""Regenerates the schema table from Kubernetes' OpenAPI v3 documents.

The result has the types that the table already names, and all types that they refer to. OpenAPI lacks protobuf numbers,
pointers and enums: --go-source derives them, and without it each field keeps those that it has.
"""

import argparse
import sys
from pathlib import Path

import go_source
import openapi
import table
from table import Field, Flags, Table

TABLES = Path(__file__).parents[2] / "lib/api/src/schema"
#: The flags that Kontiki sets by hand, for fields behind a feature gate.
GATE_FLAGS = ("closed", "gang")
#: These are in the envelope of a protobuf message, and have no number.
TYPE_META = ("apiVersion", "kind")


def select(flags: Flags, names: tuple[str, ...]) -> Flags:
    return {name: value for name, value in flags.items() if name in names}


def complete(field: Field, previous: Flags, go_field: go_source.GoField | None) -> None:
    """Adds the flags that OpenAPI does not determine."""
    field.flags |= select(previous, GATE_FLAGS)
    field.flags |= go_source.flags(go_field, field, previous) if go_field else select(previous, go_source.FLAGS)
    # Whether Kontiki writes an empty struct is a decision of its own.
    if "value" in field.flags:
        field.flags |= select(previous, ("always",))
    # This default is only Go's zero value, which `always` already implies.
    if "always" in field.flags and field.flags.get("default") == '""':
        del field.flags["default"]


def generate(previous: Table, schemas: dict[str, openapi.Schema], source: Path | None) -> Table:
    generated: Table = {}
    pending = [name for name in previous if name in schemas]
    while pending:
        name = pending.pop()
        if name in generated:
            continue
        generated[name] = openapi.convert(name, schemas)
        previous_fields = previous[name].fields if name in previous else {}
        go_fields = go_source.fields(source, name) if source else {}
        for field_name, field in generated[name].fields.items():
            previous_flags = previous_fields[field_name].flags if field_name in previous_fields else {}
            complete(field, previous_flags, go_fields.get(field_name))
            if (item := field.shape.lstrip("[]{}")) in schemas:
                pending.append(item)
    return generated


def qualified_fields(types: Table) -> dict[str, Field]:
    return {f"{name}.{key}": field for name, definition in types.items() for key, field in definition.fields.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("openapi", type=Path, help="directory of the documents: api/openapi-spec/v3 in Kubernetes' source")
    parser.add_argument("--go-source", type=Path, help="staging/src/k8s.io in Kubernetes' source")
    parser.add_argument("--table", type=Path, default=max(TABLES.glob("kubernetes-*")), help="directory of the table")
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if the table would change")
    arguments = parser.parse_args()

    schemas = openapi.read(arguments.openapi)
    previous = table.read(arguments.table)
    generated = generate(previous, schemas, arguments.go_source)
    # A missing document must not empty a whole API group.
    if absent := {table.package(name) for name in previous} - {table.package(name) for name in generated}:
        sys.exit(f"{arguments.openapi} has no types of {', '.join(sorted(absent))}; if they were removed, delete them first")

    old_fields = qualified_fields(previous)
    new_fields = qualified_fields(generated)
    if unnumbered := [name for name, field in new_fields.items() if "n" not in field.flags and not name.endswith(TYPE_META)]:
        sys.exit("these fields have no protobuf number; pass --go-source:\n" + "\n".join(sorted(unnumbered)))
    for name in sorted(old_fields.keys() ^ new_fields.keys()):
        print("added" if name in new_fields else "removed", name)

    paths = {arguments.table / name: text for name, text in table.render(generated).items()}
    changed = {path: text for path, text in paths.items() if not path.exists() or path.read_text() != text}
    for path, text in changed.items():
        print(f"{path} {'is out of date' if arguments.check else 'was updated'}")
        if not arguments.check:
            path.write_text(text)
    return 1 if arguments.check and changed else 0


if __name__ == "__main__":
    sys.exit(main())
