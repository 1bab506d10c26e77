"""Builds container images from local executables, so that no registry is needed."""

import hashlib
import json
import shutil
import tempfile
from pathlib import Path

from commands import run


def import_image(tags, executable, entrypoint):
    """Loads an image into containerd. Like the release image, it has no shell."""
    with tempfile.TemporaryDirectory() as directory:
        archive = Path(directory)
        root = archive / "root"
        files = {word: word for word in run(f"ldd '{executable}'").split() if word.startswith("/")}
        files[f"/usr/local/bin/{entrypoint[0]}"] = executable
        for destination, source in files.items():
            copy = root / destination.lstrip("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, copy)
        run(f"tar -C {root} -cf {archive}/layer.tar .")

        digest = hashlib.sha256((archive / "layer.tar").read_bytes()).hexdigest()
        config = {
            "os": "linux",
            "architecture": run("dpkg --print-architecture"),
            "config": {"Entrypoint": entrypoint, "Env": ["PATH=/usr/local/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        manifest = [{"Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar"]}]
        (archive / "config.json").write_text(json.dumps(config))
        (archive / "manifest.json").write_text(json.dumps(manifest))
        run(f"tar -C {archive} -cf {archive}/image.tar manifest.json config.json layer.tar")
        run(f"ctr --namespace k8s.io images import {archive}/image.tar")
