"""The build hook that generates the protobuf modules and the synchronous client.

The asyncio client in `coterie.aio` is the source of the synchronous client, which is the same code
without `async` and `await`. Each has its own `_runtime.py`, and only the former has `_pipeline.py`.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

HANDWRITTEN_MODULES = {"__init__.py", "_pipeline.py", "_runtime.py"}

# Patterns in the asyncio client, and their replacements in the synchronous client.
SYNC_REPLACEMENTS = {
    r"\b(async|await) ": "",
    r"\b__a(enter|exit|iter|next)__\b": r"__\1__",
    r"\bAsyncIterator\b": "Iterator",
    r"\bStopAsyncIteration\b": "StopIteration",
    r"\bAwaitable\[(\w+)\]": r"\1",
    r"\bAwaitable, ": "",
    r"\bcoterie\.aio\b": "coterie._sync",
}


class GenerateSources(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root = Path(self.root)
        # A source distribution already contains the generated code, and has no `.proto` files.
        if (root / "PKG-INFO").exists():
            return
        generate_protobuf_modules(root.parent.parent / "proto", root / "src")
        generate_sync_client(root / "src/coterie/aio", root / "src/coterie/_sync")


def generate_protobuf_modules(proto: Path, output: Path) -> None:
    package = output / "coterie/v1"
    shutil.rmtree(package, ignore_errors=True)
    options = [f"--proto_path={proto}", f"--python_out={output}", f"--pyi_out={output}"]
    files = sorted(proto.glob("coterie/v1/*.proto"))
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, *files], check=True)
    (package / "__init__.py").write_text('"""The generated messages of the gRPC API."""\n')


def generate_sync_client(source: Path, output: Path) -> None:
    for module in output.glob("*.py"):
        if module.name not in HANDWRITTEN_MODULES:
            module.unlink()
    for module in source.glob("*.py"):
        if module.name in HANDWRITTEN_MODULES:
            continue
        code = module.read_text(encoding="utf-8")
        for pattern, replacement in SYNC_REPLACEMENTS.items():
            code = re.sub(pattern, replacement, code)
        header = f"# Generated from coterie/aio/{module.name} by hatch_build.py. Do not edit.\n"
        (output / module.name).write_text(header + code, encoding="utf-8")
