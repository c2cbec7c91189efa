"""A run reads the real files and changes none, also without the privileges of root."""

import subprocess
import sys

import pytest

UNPRIVILEGED = ["unshare", "--user", "--map-root-user", "--mount"]
RUN = """
import subprocess, sys
from pathlib import Path
from everstep.commands.fault_injection.private_files import PrivateFiles

subprocess.run(["mount", "-t", "tmpfs", "test", "/run"], check=True)
writable = [Path.cwd(), Path("/dev")]
with PrivateFiles(Path("/run/files"), writable, hidden=Path.cwd() / "saved") as files:
    sys.exit(subprocess.run(files.command("sh", "-ec", sys.argv[1])).returncode)
"""
SCRIPT = """
cat a; echo new > a; cat a; rm b; ls saved; echo new > saved/c; echo > /dev/null
for path in ../d link; do (echo new > $path) || echo refused; done
"""


def test_changes_stay_private_and_all_other_directories_are_read_only(tmp_path):
    if subprocess.run([*UNPRIVILEGED, "true"]).returncode:
        pytest.skip("this machine has no user namespaces")
    work = tmp_path / "my work, 1:2"
    (work / "saved").mkdir(parents=True)
    files = [work / name for name in ("a", "b", "saved/c", "../d")]
    for file in files:
        file.write_text("real\n")
    (work / "link").symlink_to(tmp_path / "d")
    command = [*UNPRIVILEGED, sys.executable, "-c", RUN, SCRIPT]
    result = subprocess.run(command, cwd=work, capture_output=True, text=True)
    assert result.stdout.split() == ["real", "new", "refused", "refused"], result.stderr
    assert {file.read_text() for file in files} == {"real\n"}
