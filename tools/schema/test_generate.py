"""Runs the generator on a small API."""

import json
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

WIDGET = "io.k8s.api.toys.v1.Widget"
PART = "io.k8s.api.toys.v1.Part"
SCHEMAS = {
    WIDGET: {
        "type": "object",
        "required": ["name"],
        "properties": {
            "name": {"type": "string", "default": ""},
            "size": {"type": "integer", "format": "int32"},
            "parts": {
                "type": "array",
                "items": {"allOf": [{"$ref": f"#/components/schemas/{PART}"}]},
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["color"],
            },
        },
    },
    PART: {"type": "object", "properties": {"color": {"type": "string"}}},
}
GO_SOURCE = """
// +enum
type Color string

const (
\tRed  Color = "Red"
\tBlue Color = "Blue"
)

type Named struct {
\tName string `json:"name" protobuf:"bytes,4,opt,name=name"`
}

type Widget struct {
\tNamed `json:",inline" protobuf:"bytes,1,opt,name=named"`
\tSize *int32 `json:"size,omitempty" protobuf:"varint,2,opt,name=size"`
\tParts []Part `json:"parts" protobuf:"bytes,3,rep,name=parts"`
}

type Part struct {
\tColor Color `json:"color,omitempty" protobuf:"bytes,1,opt,name=color"`
}
"""
PREVIOUS = f"type {WIDGET}\n obsolete string n=9\n size int32 n=2 pointer=yes closed\n"
EXPECTED = f"""\
type {PART}
 color string n=1 enum=Blue,Red
type {WIDGET}
 name string required n=1.4 always
 parts []{PART} list=map keys=color n=3 null
 size int32 n=2 pointer=yes closed
"""


class GenerateTest(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.root / "openapi.json").write_text(json.dumps({"components": {"schemas": SCHEMAS}}))
        (self.root / "api/toys/v1").mkdir(parents=True)
        (self.root / "api/toys/v1/types.go").write_text(GO_SOURCE)
        self.table = self.root / "toys.txt"
        self.table.write_text(PREVIOUS)

    def generate(self, *flags: str) -> subprocess.CompletedProcess[str]:
        script = Path(__file__).with_name("generate.py")
        command = [sys.executable, "-B", str(script), str(self.root), f"--table={self.root}", *flags]
        return subprocess.run(command, capture_output=True, text=True)

    def test_new_fields_and_types_are_added_and_gates_are_kept(self) -> None:
        result = self.generate(f"--go-source={self.root}")
        self.assertEqual(self.table.read_text(), EXPECTED)
        self.assertIn(f"removed {WIDGET}.obsolete", result.stdout)
        self.assertEqual(self.generate("--check").returncode, 0)

    def test_check_fails_without_writing(self) -> None:
        self.assertEqual(self.generate("--check", f"--go-source={self.root}").returncode, 1)
        self.assertEqual(self.table.read_text(), PREVIOUS)

    def test_new_field_without_a_protobuf_number_is_refused(self) -> None:
        self.assertIn(f"{WIDGET}.parts", self.generate().stderr)
        self.assertEqual(self.table.read_text(), PREVIOUS)

    def test_missing_document_is_refused(self) -> None:
        (self.root / "openapi.json").unlink()
        self.assertIn("has no types of io.k8s.api.toys.v1", self.generate().stderr)
        self.assertEqual(self.table.read_text(), PREVIOUS)
