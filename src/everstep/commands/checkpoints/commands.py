"""Declares `everstep checkpoints` and `everstep export`."""

from argparse import Namespace

from everstep.commands.declaration import command, nonempty_path, option
from everstep.settings import spelling

_DIRECTORY = option(
    "directory",
    metavar="DIRECTORY",
    help="The path or URL that es.MemoryCheckpointer or es.Checkpointer was given, or one "
    "checkpoint in it.",
)


@command(
    _DIRECTORY,
    option("--json", action="store_true", help="Print the list as JSON."),
    option(
        "--verify",
        action="store_true",
        help="Read all data and compare its checksums. Exit with 1 if a checkpoint is damaged.",
    ),
)
def checkpoints(args: Namespace) -> int:
    """List the stored checkpoints in a directory or bucket."""
    from everstep.commands.checkpoints.listing import show_checkpoints

    return show_checkpoints(args.directory, as_json=args.json, verifies=args.verify)


@command(
    _DIRECTORY,
    option(
        "output", metavar="OUTPUT", help="The path or URL of a new file, or of a directory for it."
    ),
    option(
        "--format",
        choices=("safetensors", "torch", "dcp"),
        help="Default: torch for a name that ends in .pt, .pth or .bin, and otherwise safetensors.",
    ),
    option(
        "--objects",
        kind=spelling.ITEMS,
        metavar="NAMES",
        help="The passed objects or found modules to export, such as `ema` or `model,optimizer`. "
        "Several are stored under their names. Default: the model.",
    ),
    option(
        "--step",
        kind=spelling.BARE,
        help="The checkpoint's step or folder. Default: the one from which a job would resume.",
    ),
    option("--stage", default="", metavar="NAME", help="The `name` of an es.MemoryCheckpointer."),
    option(
        "--rank",
        kind=spelling.COUNT,
        help="Export this rank's state alone, such as its shard of a tensor-parallel model.",
    ),
    option(
        "--dtype",
        choices=("bfloat16", "float16", "float32"),
        help="Cast the floating-point tensors. Default: as they were saved.",
    ),
    option(
        "--max-shard-size",
        kind=spelling.SIZE,
        metavar="SIZE",
        help="Write safetensors files of at most this size, such as `5GB`, and their index. "
        "Default: one file.",
    ),
    option(
        "--adapter-only",
        action="store_true",
        help="Write a LoRA training's adapter without its base model.",
    ),
    option(
        "--import",
        dest="modules",
        kind=spelling.ITEMS,
        default=(),
        metavar="MODULES",
        help="The libraries that define the state's tensor subclasses, such as `torchao.float8`.",
    ),
    option(
        "--scratch",
        type=nonempty_path,
        metavar="PATH",
        help="A directory for temporary files as large as the export. Default: that of OUTPUT, or "
        "TMPDIR for a URL.",
    ),
)
def export(args: Namespace) -> None:
    """Write a stored checkpoint's model as safetensors, a torch file or DCP."""
    from everstep.commands.checkpoints.export import export_objects

    export_objects(args)
