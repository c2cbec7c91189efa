"""The Containerfile's steps, without a container engine.

Each stage is a sandbox (sandbox.py) whose root has nothing but /usr, /etc and this Python, which
stand in for the base image. pip installs the torch of constraints.txt, as this machine configures it.
"""

import dataclasses
import json
import os
import re
import shutil
import string
import subprocess
import sys
from pathlib import Path

import pytest

from tests.clusters.sandbox import sandboxed

pytestmark = pytest.mark.extra

ROOT = Path(__file__).parents[2]
STEP_S = 1200.0
# A step may write to these folders of its stage.
WRITABLE = ("/opt/venv", "/source", "/app", "/tmp")
# The variables of this machine that tell pip where packages are, and whom to trust.
OF_PIP = re.compile(r"PIP_|SSL_|.*_proxy$", re.IGNORECASE)
NAMELESS_USER = 4711


@dataclasses.dataclass
class Stage:
    """One `FROM` of the file, with the files and settings that its steps have made so far."""

    root: Path
    variables: dict[str, str]
    folder: str = "/"
    user: int = 0
    default_command: list[str] = dataclasses.field(default_factory=list)

    def path(self, inside: str) -> Path:
        return self.root / inside.lstrip("/")

    def build(self, command: str) -> None:
        """Carry out a `RUN`, which may reach the index of packages."""
        for place in WRITABLE:
            self.path(place).mkdir(parents=True, exist_ok=True)
        of_pip = {name: value for name, value in os.environ.items() if OF_PIP.match(name)}
        wheels = [place for place in of_pip.get("PIP_FIND_LINKS", "").split() if place[0] == "/"]
        words = sandboxed(
            ["sh", "-c", command],
            user=self.user,
            folder=self.folder,
            writable={place: self.path(place) for place in WRITABLE},
            read_only={place: Path(place) for place in (sys.base_prefix, *wheels)},
            has_read_only_root=False,
        )
        run(words, self.variables | of_pip)

    def unpack(self, packages: list[str]) -> None:
        """Stand in for `apt-get install`, since /usr is this machine's own."""
        self.root.mkdir(parents=True, exist_ok=True)
        subprocess.run(["apt-get", "download", *packages], cwd=self.root, check=True)
        for package in self.root.glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", package, self.root], check=True)

    def start(self, command: list[str], tmp: Path) -> str:
        """Run the finished image without a network, as a user without a name, and read-only."""
        read_only = {place: self.path(place) for place in ("/opt/venv", "/app")}
        words = sandboxed(
            command,
            user=NAMELESS_USER,
            folder=self.folder,
            writable={"/tmp": tmp},
            read_only=read_only | {sys.base_prefix: Path(sys.base_prefix)},
            has_read_only_root=True,
        )
        return run([words[0], "--unshare-net", *words[1:]], self.variables)


def run(words: list[str], variables: dict[str, str]) -> str:
    done = subprocess.run(words, env=variables, capture_output=True, text=True, timeout=STEP_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_dir():
        shutil.copytree(source, target, symlinks=True, dirs_exist_ok=True, copy_function=os.link)
    else:
        shutil.copy(source, target)


def context_in(folder: Path) -> Path:
    """Copy what .dockerignore lets an engine see of the checkout."""
    for name in re.findall(r"^!(.*)", (ROOT / ".dockerignore").read_text(), flags=re.MULTILINE):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_dir():
            shutil.copytree(
                ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__")
            )
        else:
            shutil.copy(ROOT / name, folder / name)
    return folder


def build(folder: Path, arguments: dict[str, str]) -> Stage:
    """Carry out the file's steps, and return its last stage. Fail for a step of another kind."""
    context = context_in(folder / "context")
    text = (ROOT / "Containerfile").read_text().replace("\\\n", "")
    steps = re.findall(r"^([A-Z]+) (.*)", text[text.index("\nFROM ") :], flags=re.MULTILINE)
    stages: dict[str, Stage] = {}
    for kind, rest in steps:
        match kind, rest.split():
            case "FROM", [_, *named]:
                name = named[-1] if named else "image"
                path = f"{sys.base_prefix}/bin:/usr/bin:/bin"
                stage = stages[name] = Stage(folder / name, {"PATH": path})
            case "ARG", [setting]:
                name, _, default = setting.partition("=")
                stage.variables[name] = arguments.get(name, default)
            case "RUN", ["apt-get", *_]:
                stage.unpack(re.search(r"--no-install-recommends ([^&]*)", rest)[1].split())
            case "RUN", _:
                stage.build(rest)
            case "COPY", [source, target]:
                copy(context / source, stage.path(target))
            case "COPY", [origin, source, target]:
                copy(stages[origin.removeprefix("--from=")].path(source), stage.path(target))
            case "ENV", _:
                settings = string.Template(rest).substitute(stage.variables).split()
                stage.variables |= dict(setting.split("=") for setting in settings)
            case "USER", [user]:
                stage.user = int(user.partition(":")[0])
            case "WORKDIR", [place]:
                stage.folder = place
            case "CMD", _:
                stage.default_command = json.loads(rest)
            case _:
                pytest.fail(f"this test does not know the step `{kind} {rest}`")
    return stage


def test_the_image_trains_with_a_read_only_root_as_any_user(tmp_path: Path) -> None:
    (torch,) = re.findall(r"^torch==.*", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    image = build(tmp_path, {"TORCH": torch})
    assert image.user != 0
    assert not image.path("/source").exists()
    # NCCL loads the first of these, which needs the second for NVIDIA's network cards.
    for library in ("libibverbs.so.1", "libmlx5.so.1"):
        assert any(image.path("/usr/lib").glob(f"*/{library}"))
    assert "/usr/local/nvidia/lib64" in image.variables["LD_LIBRARY_PATH"].split(":")
    assert "/usr/local/nvidia/bin" in image.variables["PATH"].split(":")
    tmp = tmp_path / "tmp"
    tmp.mkdir()
    assert "usage: everstep" in image.start(image.default_command, tmp)
    train = "everstep run --replica-groups 2 --no-standby /app/train.py --steps 100"
    assert "step 100 accuracy" in image.start(train.split(), tmp)
    assert (tmp / "checkpoints/step-100").is_dir()
