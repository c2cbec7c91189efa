"""Functions are called when other code imports a module, and the module notices nothing."""

import importlib
import importlib.machinery
import importlib.util
import secrets
import sys
import zipfile

import pytest

from everstep.import_hooks import after_import, before_import


@pytest.fixture
def name(tmp_path, monkeypatch):
    """The name of a module that can be imported, and sets `value`."""
    name = f"hooked_{secrets.token_hex(4)}"
    (tmp_path / f"{name}.py").write_text("value = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    finders = list(sys.meta_path)
    yield name
    sys.meta_path[:] = finders
    sys.modules.pop(name, None)


def values_after_import(name):
    values = []
    after_import(name, lambda module: values.append(module.value))
    return values


def test_the_functions_run_around_the_modules_code_and_not_when_it_is_only_looked_for(name):
    calls = []
    before_import(name, lambda: calls.append(hasattr(sys.modules[name], "value")))
    after_import(name, lambda module: calls.append(module.value))
    after_import(name, lambda _: calls.append("second"))
    assert importlib.util.find_spec(name).loader.get_source(name) == "value = 1\n"
    assert calls == []
    module = importlib.import_module(name)
    assert calls == [False, 1, "second"]
    assert type(module.__loader__) is importlib.machinery.SourceFileLoader
    assert module.__spec__.loader is module.__loader__


def test_a_module_that_is_there_already_is_passed_at_once_and_again_after_a_reload(name):
    module = importlib.import_module(name)
    values = values_after_import(name)
    assert values == [1]
    importlib.reload(module)
    assert values == [1, 1]


def test_an_import_that_fails_raises_its_own_error_and_calls_nothing(name, tmp_path):
    values = values_after_import(name)
    after_import(f"{name}_missing", values.append)
    (tmp_path / f"{name}.py").write_text("value = 1 / 0\n")
    with pytest.raises(ZeroDivisionError):
        importlib.import_module(name)
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"{name}_missing")
    assert values == []


def test_the_other_modules_of_an_archive_call_nothing(name, tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "both.zip", "w") as archive:
        archive.writestr(f"{name}.py", "value = 2\n")
        archive.writestr(f"{name}_other.py", "value = 3\n")
    monkeypatch.syspath_prepend(tmp_path / "both.zip")
    values = values_after_import(name)
    importlib.import_module(name)
    importlib.import_module(f"{name}_other")
    assert values == [2]


class AsksAllFinders:
    """A finder such as other libraries have for the same purpose."""

    is_asking = False

    def find_spec(self, name, *_):
        if self.is_asking:
            return None
        self.is_asking = True
        try:
            return importlib.util.find_spec(name)
        finally:
            self.is_asking = False


@pytest.mark.parametrize("position", [0, 1])
def test_beside_another_librarys_hook_a_function_is_called_once(name, position):
    sys.meta_path[:] = [it for it in sys.meta_path if it.__module__ != after_import.__module__]
    values = values_after_import(name)
    sys.meta_path.insert(position, AsksAllFinders())
    importlib.import_module(name)
    assert values == [1]
