"""`python -m tests.support.fakegpu ARGUMENTS` runs `python ARGUMENTS` as if the machine had two GPUs."""

import hashlib
import importlib.util
import os
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
BUILD = HERE.parents[2] / "build" / "fakegpu"
# An environment may borrow torch from another. This does not import it.
WHEELS = Path(importlib.util.find_spec("torch").origin).parents[1] / "nvidia"
INCLUDES = (WHEELS / "cu13/include", WHEELS / "nccl/include")
HEADERS = (INCLUDES[0] / "crt/host_defines.h", INCLUDES[0] / "nv/target", INCLUDES[1] / "nccl.h")
# One library is the runtime, NCCL and the driver. torch asks for the driver by this name.
LIBRARY = "libcuda.so.1"


def build() -> Path:
    """Compile the library, unless these sources were compiled with these headers before."""
    if not all(header.exists() for header in HEADERS):
        sys.exit(
            f"error: {sys.executable} lacks a build of torch for CUDA 13, or CUDA's headers: "
            "`make gpu-emulated` installs both"
        )
    digest = hashlib.sha256()
    for file in (*sorted(HERE.glob("*.[ch]*")), *HEADERS, INCLUDES[0] / "cuda_runtime_api.h"):
        digest.update(file.read_bytes())
    library = BUILD / digest.hexdigest()[:16] / LIBRARY
    if not library.exists():
        library.parent.mkdir(parents=True, exist_ok=True)
        unfinished = library.with_suffix(f".{os.getpid()}")
        command = ["gcc", "-O2", "-Wall", "-shared", "-fPIC", "-pthread", f"-Wl,-soname,{LIBRARY}"]
        command += [f"-isystem{folder}" for folder in INCLUDES]
        command += [HERE / "cuda_runtime.cc", HERE / "nccl.cc", HERE / "driver.c", "-lstdc++"]
        subprocess.run([*command, "-o", unfinished], check=True)
        unfinished.rename(library)
    return library


def put_first(variable: str, path: Path) -> None:
    os.environ[variable] = os.pathsep.join(filter(None, [str(path), os.environ.get(variable)]))


def main() -> None:
    library = build()
    os.environ["FAKEGPU_LIBRARY"] = str(library)
    # On a GPU transformers downloads compiled kernels, which the emulation could not run.
    os.environ["USE_HUB_KERNELS"] = "NO"
    put_first("LD_PRELOAD", library)
    put_first("PYTHONPATH", HERE / "site")
    os.execv(sys.executable, [sys.executable, *sys.argv[1:]])


if __name__ == "__main__":
    main()
