"""Names the type `frozendict`, which scripts can use from Python 3.15 on."""

import builtins
from typing import Any

# On Python 3.14, a class without instances stands in for it.
FrozenDict: Any = getattr(builtins, "frozendict", type("frozendict", (), {}))
