"""Recognizes the objects that save and load their own state."""


def has_state_dict(value: object) -> bool:
    """Return whether the value has the methods `state_dict()` and `load_state_dict()`."""
    try:
        return all(callable(getattr(value, it, None)) for it in ("state_dict", "load_state_dict"))
    except KeyError:
        # This is a dict that offers its items as attributes.
        return False
