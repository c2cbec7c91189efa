"""Every Python under the emulation runs this at its start. It completes the import of torch.

It must not import torch itself: agents and lighthouses run without.
"""

import importlib.util
import sys


class AfterTorch:
    """A finder of modules that has torch's operations replaced as soon as torch is imported."""

    def find_spec(self, name, path, target=None):
        if name != "torch":
            return None
        # Libraries look for torch without importing it, so this finder must stay in place.
        sys.meta_path.remove(self)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            sys.meta_path.insert(0, self)
        import_torch = spec.loader.exec_module

        def import_and_replace(module):
            import_torch(module)
            importlib.import_module("fakegpu_operations").install()

        spec.loader.exec_module = import_and_replace
        return spec


sys.meta_path.insert(0, AfterTorch())
