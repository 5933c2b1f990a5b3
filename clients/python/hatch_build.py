"""Generates kontiki.api.v1 from the repository's .proto files, when the package is built or this file is run."""

import subprocess
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SOURCE = Path(__file__).resolve().parent / "src"
PROTO = SOURCE.parent.parent.parent / "proto"


def generate() -> None:
    api = SOURCE / "kontiki/api"
    # A source distribution contains the generated files and no .proto files.
    if not PROTO.is_dir() and api.is_dir():
        return
    outputs = [f"--python_out={SOURCE}", f"--pyi_out={SOURCE}"]
    files = ["kontiki/api/v1/api.proto", "kontiki/api/v1/pods.proto"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={PROTO}", *outputs, *files], check=True)
    for package in (api, api / "v1"):
        (package / "__init__.py").touch()


class GenerateMessages(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        generate()


if __name__ == "__main__":
    generate()
