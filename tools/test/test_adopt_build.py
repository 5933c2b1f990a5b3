"""Tests that checkouts which share a target directory reuse only what is identical."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

SCRIPT = Path(__file__).absolute().parent.parent / "adopt-build.sh"


class AdoptBuild(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)

    def run_checkout(self, name: str, expression: str, previous: str = "", mtime: int | None = 1) -> tuple[str, bool]:
        """Returns what a new checkout's program prints, and whether Cargo compiled it."""
        checkout, target = self.root / name, self.root / "target"
        (checkout / "src").mkdir(parents=True)
        files = {
            "Cargo.toml": '[package]\nname = "kontiki"\nedition = "2024"\n[workspace]',
            "clippy.toml": "",
            "src/main.rs": f'fn main() {{ print!("{{}}", {expression}); }}',
        }
        for path, text in files.items():
            (checkout / path).write_text(text)
            os.utime(checkout / path, (mtime, mtime) if mtime else None)
        subprocess.check_call("git init -q && git add .", shell=True, cwd=checkout, env={"PATH": os.environ["PATH"]})
        subprocess.check_call([SCRIPT, target, previous and self.root / previous], cwd=checkout)
        run = subprocess.run(["cargo", "run", "--target-dir", target], cwd=checkout, capture_output=True, text=True, check=True)
        return run.stdout, "Compiling" in run.stderr

    def test_an_identical_clone_is_not_compiled(self) -> None:
        self.run_checkout("a", "1")
        self.assertEqual(self.run_checkout("b", "1", "a", mtime=None), ("1", False))

    def test_a_different_file_is_compiled_although_it_is_older_than_the_build(self) -> None:
        self.run_checkout("a", "1")
        self.assertEqual(self.run_checkout("b", "2", "a"), ("2", True))
        self.assertEqual(self.run_checkout("c", "3"), ("3", True))

    def test_a_crate_that_embeds_its_path_is_compiled(self) -> None:
        self.run_checkout("a", 'env!("CARGO_MANIFEST_DIR")')
        self.assertEqual(Path(self.run_checkout("b", 'env!("CARGO_MANIFEST_DIR")', "a")[0]).name, "b")
