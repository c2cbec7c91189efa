"""Handles YAML's aliases (`*name`) and merge keys (`<<`), on the nodes that PyYAML has parsed.

`everstep run` reads config files with PyYAML's BaseLoader, so that all values stay text. That
loader does not apply merge keys, and does not limit how far aliases expand.
"""

import yaml

from everstep.errors import ConfigError

# Aliases may add this many values to a file. Each level of nested aliases can double the number.
ALIASED_VALUES_MAX = 1_000_000


def check_expanded_size(root: yaml.Node, where: str) -> None:
    """Raise ConfigError if the aliases stand for too many values. This visits each node once."""
    sizes: dict[yaml.Node, int] = {}

    def size_of(node: yaml.Node) -> int:
        if node not in sizes:
            # This ends the walk at a node that contains itself. PyYAML refuses that one later.
            sizes[node] = 1
            sizes[node] += sum(map(size_of, _children(node)))
        return sizes[node]

    if size_of(root) - len(sizes) > ALIASED_VALUES_MAX:
        raise ConfigError(
            f"{where} has aliases (*name) that expand to more than {ALIASED_VALUES_MAX:,} values: "
            "nest them less deeply, or put the options into a separate file"
        )


def _children(node: yaml.Node) -> list[yaml.Node]:
    if isinstance(node, yaml.MappingNode):
        return [child for pair in node.value for child in pair]
    return list(node.value) if isinstance(node, yaml.SequenceNode) else []


def take_merged_tables(table: yaml.MappingNode) -> list[yaml.Node]:
    """Remove the table's merge keys, and return the tables that they name, lowest priority first.

    A `<<` that is quoted, or whose value is not one or several tables, stays an ordinary key.
    """
    merged: list[yaml.Node] = []
    own = []
    for key, value in table.value:
        is_merge_key = key.value == "<<" and not key.style
        sources = value.value if isinstance(value, yaml.SequenceNode) else [value]
        if is_merge_key and all(isinstance(source, yaml.MappingNode) for source in sources):
            merged += reversed(sources)
        else:
            own.append((key, value))
    table.value = own
    return merged
