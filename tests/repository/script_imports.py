"""Runs only the imports of each script, and prints those that fail.

    python script_imports.py SCRIPT...

A script's changes of `sys.path` run too. Its imports within functions run last.
"""

import ast
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# `make test` does not need these. They are slow to import, or are not installed.
OPTIONAL = {
    *("torchft", "nvidia_resiliency_ext", "torchtitan", "deepspeed", "transformers", "accelerate"),
    *("datasets", "lightning", "peft", "trl", "torchvision", "matplotlib"),
    *("tensorboard", "torchtitan_recipes"),
}


def imports_optional(statement):
    names = [statement.module] if isinstance(statement, ast.ImportFrom) else statement.names
    return any(getattr(it, "name", it).partition(".")[0] in OPTIONAL for it in names)


def failed_imports(script):
    tree = ast.parse(script.read_text("utf-8"))
    sys.path.insert(0, str(script.parent))
    if script.with_name("__init__.py").exists():
        # Other scripts import this file as a module of its package.
        sys.path += [str(script.parents[1]), str(ROOT)]
    namespace = {"__file__": str(script)}
    # This walk yields the statements at the top level first.
    for node in ast.walk(tree):
        is_import = isinstance(node, ast.Import | ast.ImportFrom) and not imports_optional(node)
        sets_path = isinstance(node, ast.Expr) and ast.unparse(node).startswith("sys.path.")
        sets_root = isinstance(node, ast.Assign) and ast.unparse(node).startswith("ROOT = ")
        if is_import or sets_path or sets_root:
            try:
                exec(ast.unparse(node), namespace)
            except ImportError as error:
                if not isinstance(error, ModuleNotFoundError) or error.name not in OPTIONAL:
                    yield f"{script}:{node.lineno}: {error}"


def forget_modules_in(*folders):
    """Make the next script search its own path for these modules."""
    for name, module in list(sys.modules.items()):
        spec = vars(module).get("__spec__")
        if spec and str(spec.origin).startswith(tuple(map(str, folders))):
            del sys.modules[name]


if __name__ == "__main__":
    path, failures = sys.path[1:], []
    for script in map(Path, sys.argv[1:]):
        sys.path[:] = path
        failures += failed_imports(script)
        forget_modules_in(script.parent, ROOT / "bench", ROOT / "examples")
    print(*failures, sep="\n", end="")
    sys.exit(bool(failures))
