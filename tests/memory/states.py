"""Saves objects into a checkpoint's files and loads them again, without an agent."""

from everstep.memory.nodes.buffers import Buffer
from everstep.memory.state_files import StateView, read_state
from everstep.state.objects import Objects


def saved(objects, slices=0):
    """Return a rank's own file, and the slices. With any of those, the large tensors are shared."""
    state = _wrapped(objects).state(())
    live = StateView(state, b"", StateView(state, b"", set()).large_keys() if slices else set())
    own, slice_ = Buffer(), Buffer()
    files = []
    for index in range(slices or 1):
        live.copy(own, slice_, index, slices or 1)
        files.append(bytearray(slice_.data))
    files.insert(0, bytearray(own.data))
    own.close()
    slice_.close()
    return files


def _wrapped(objects):
    return objects if isinstance(objects, Objects) else Objects(objects)


def views(files):
    return list(map(memoryview, files))


def load(files, objects, is_final=True, **options):
    objects = _wrapped(objects)
    state = read_state(views(files), objects.state(()), objects.dicts(), **options)
    objects.load(state, is_final=is_final)
