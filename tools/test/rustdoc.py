"""Generates rustdoc JSON for the working tree and for released commits.

It calls rustdoc directly, with the dependencies that `cargo check` has left in the shared target directory. `cargo doc` would
select other features, and check them again.
"""

import json
import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any

#: The released crates, and those whose items they expose.
CRATES = ["kontiki_proto", "kontiki_store", "kontiki_client", "kontiki_api", "kontiki_host"]
#: Checks only the store and the client, with the features of the lint, whose dependencies it therefore shares.
CHECK = "cargo check --locked --workspace --features kontiki-store/simulation --test simulation --example deployment"
#: The same for a release, which may lack those targets.
CHECK_RELEASE = "cargo check --locked --package kontiki-store --package kontiki-client"
#: Cargo's `compiler-artifact` messages.
Artifacts = list[dict[str, Any]]


def check(source: Path, command: str) -> Artifacts:
    lines = subprocess.check_output([*command.split(), "--message-format=json-render-diagnostics"], cwd=source).splitlines()
    return [message for message in map(json.loads, lines) if message["reason"] == "compiler-artifact"]


def find_library(dependency: dict[str, Any], artifacts: Artifacts) -> Path:
    """Cargo builds procedural macros and build dependencies, and writes only the metadata of other dependencies."""
    suffixes = (".so", ".rlib" if dependency["kind"] == "build" else ".rmeta")
    name = f"#{dependency['name']}@"
    # The required version decides between several, but may be lower than the locked one.
    for package in (name + dependency["req"].strip("^=*"), name):
        for artifact in artifacts:
            is_library = artifact["target"]["kind"][0] in ("lib", "rlib", "proc-macro")
            if is_library and package in artifact["package_id"] and artifact["filenames"][0].endswith(suffixes):
                return Path(artifact["filenames"][0])
    raise FileNotFoundError(f"Cargo did not check the dependency {dependency['name']} {dependency['req']}.")


def document(source: Path, artifacts: Artifacts, output: Path) -> None:
    """Writes CRATE.json for each of CRATES that exists into `output`, along with intermediate files."""
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=source))
    packages = {package["name"].replace("-", "_"): package for package in metadata["packages"]}
    checked = {artifact["package_id"] for artifact in artifacts}
    search = [f"-Ldependency={output}", f"-Ldependency={os.environ['CARGO_TARGET_DIR']}/debug/deps"]

    def run(crate: str, *command: str, **variables: str) -> None:
        directory = Path(packages[crate]["manifest_path"]).parent
        variables |= {
            "OUT_DIR": str(output),
            "CARGO_MANIFEST_DIR": str(directory),
            "CARGO_PKG_VERSION": packages[crate]["version"],
        }
        subprocess.check_call(command, cwd=directory, env=os.environ | variables, stdout=subprocess.DEVNULL)

    def arguments(crate: str, kind: str | None = None) -> list[str]:
        flags = ["build.rs"] if kind else ["src/lib.rs", "--crate-type=lib", f"--crate-name={crate}"]
        for dependency in (each for each in packages[crate]["dependencies"] if each["kind"] == kind):
            name = dependency["name"].replace("-", "_")
            library = output / f"lib{name}.rmeta"
            if name not in packages or packages[name]["id"] in checked:
                library = find_library(dependency, artifacts)
            elif not library.exists():
                run(name, "rustc", "--emit=metadata", *arguments(name))
            flags.append(f"--extern={name}={library}")
        return [*flags, *search, f"--edition={packages[crate]['edition']}", "--cap-lints=allow", f"--out-dir={output}"]

    run("kontiki_proto", "rustc", *arguments("kontiki_proto", "build"))
    run("kontiki_proto", str(output / "build"))
    for crate in (name for name in CRATES if name in packages):
        unstable = ["-Zunstable-options", "--output-format=json", "--document-hidden-items"]
        run(crate, "rustdoc", *unstable, *arguments(crate), RUSTC_BOOTSTRAP="1")


def of_tree(source: Path, check_command: str = CHECK) -> dict[str, Any]:
    artifacts = check(source, check_command)
    with tempfile.TemporaryDirectory() as output:
        document(source, artifacts, Path(output))
        return {path.stem: json.loads(path.read_bytes()) for path in sorted(Path(output).glob("kontiki_*.json"))}


def of_commit(commit: str) -> Any:
    """The result is cached for each compiler version, because the format is unstable."""
    cache = os.environ.get("KONTIKI_CACHE") or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "kontiki")
    compiler = subprocess.check_output(["rustdoc", "--version"], text=True).split()[1]
    cached = Path(cache, f"public-api-{commit[:8]}-{compiler}.json")
    if not cached.exists():
        print(f"documenting the released commit {commit[:8]} into {cached} (once)", flush=True)
        with tempfile.TemporaryDirectory(dir=cache) as source:
            # Without new times, Cargo would accept the crates of another release that has the same version number.
            subprocess.run(["tar", "-xmC", source], input=subprocess.check_output(["git", "archive", commit]), check=True)
            staged = Path(source, cached.name)
            staged.write_text(json.dumps(of_tree(Path(source), CHECK_RELEASE)))
            staged.replace(cached)
    return json.loads(cached.read_bytes())
