"""Reads the signature of a function that the script or a library has defined.

This file imports nothing of Everstep's, so that every layer may use it.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature without evaluating annotations, whose names may not exist at run time."""
    return inspect.signature(function, annotation_format=Format.STRING)
