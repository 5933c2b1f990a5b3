"""Converts Kubernetes' OpenAPI v3 schemas to the types of the schema table."""

import json
from pathlib import Path
from typing import Any

from table import Field, Flags, Type

Schema = dict[str, Any]

#: Named types that the table treats as scalars.
NAMED_SCALARS = {
    "io.k8s.apimachinery.pkg.api.resource.Quantity": "quantity",
    "io.k8s.apimachinery.pkg.apis.meta.v1.MicroTime": "microtime",
    "io.k8s.apimachinery.pkg.apis.meta.v1.Time": "time",
    "io.k8s.apimachinery.pkg.util.intstr.IntOrString": "intorstring",
}
#: Types that hold arbitrary JSON, which OpenAPI cannot distinguish from a struct without fields.
OPAQUE_OBJECTS = ("io.k8s.apimachinery.pkg.apis.meta.v1.FieldsV1", "io.k8s.apimachinery.pkg.runtime.RawExtension")
#: The table's flag for each extension.
EXTENSIONS = {
    "x-kubernetes-patch-merge-key": "key",
    "x-kubernetes-patch-strategy": "patch",
    "x-kubernetes-list-type": "list",
    "x-kubernetes-list-map-keys": "keys",
    "x-kubernetes-map-type": "map",
}


def read(directory: Path) -> dict[str, Schema]:
    """The schemas of all documents, by type name."""
    schemas: dict[str, Schema] = {}
    for path in sorted(directory.glob("*.json")):
        schemas |= json.loads(path.read_text()).get("components", {}).get("schemas", {})
    return schemas


def shape(schema: Schema, schemas: dict[str, Schema]) -> str:
    if reference := schema.get("allOf", [schema])[0].get("$ref"):
        name: str = reference.rpartition("/")[2]
        if name in NAMED_SCALARS:
            return NAMED_SCALARS[name]
        is_opaque = name in OPAQUE_OBJECTS or "type" not in schemas[name]
        return f"any:{name}" if is_opaque else name
    if schema["type"] == "array":
        return "[]" + shape(schema["items"], schemas)
    if schema["type"] == "object":
        return "{}" + shape(schema["additionalProperties"], schemas)
    scalar = str(schema.get("format", schema["type"]))
    return "bytes" if scalar == "byte" else scalar


def extension_flags(schema: Schema) -> Flags:
    values = {flag: schema[extension] for extension, flag in EXTENSIONS.items() if extension in schema}
    return {flag: ",".join(value) if isinstance(value, list) else value for flag, value in values.items()}


def convert(name: str, schemas: dict[str, Schema]) -> Type:
    schema = schemas[name]
    converted = Type(extension_flags(schema))
    for field_name, field_schema in schema.get("properties", {}).items():
        flags = extension_flags(field_schema)
        if field_name in schema.get("required", []):
            flags["required"] = ""
        # OpenAPI gives a struct that Go holds by value the default `{}`.
        if field_schema.get("default") == {}:
            flags["value"] = ""
        elif "default" in field_schema:
            flags["default"] = json.dumps(field_schema["default"], separators=(",", ":"))
        converted.fields[field_name] = Field(shape(field_schema, schemas), flags)
    return converted
