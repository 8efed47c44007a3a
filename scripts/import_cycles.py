"""Finds import cycles between the modules of a Rust crate, from its `mod` and `use` items and the paths in its code.

A *subtree* is a module with all of its descendants. Sibling subtrees must not import each other in a cycle, at any
level of the crate. The parent module is excluded from cycles among its children, because it declares them and they may
use its items.

Test code is exempt: `*_tests.rs`, `tests.rs`, and items under `#[cfg(test)]` or `#[cfg(any(test, ...))]`. A `pub use`
that only re-exports a name is not an import; users of the name import it from the module that defines it. Method calls
are not detected, because no path names them, but the type that has the methods is.
"""

import collections
import re

KEYWORDS = {"crate", "self", "super"}
# Matches text that is not code: comments, string literals and character literals (but not lifetimes).
NOT_CODE = re.compile(
    r"""//[^\n]* | /\*.*?\*/ | b?r(\#*)".*?"\1 | b?"(?:[^"\\]|\\.)*"
    | b?'(?:[^'\\\n]|\\[^\n]|\\u\{[0-9a-fA-F]+\}|\\x[0-9a-fA-F]{2})'""",
    re.S | re.X,
)
ATTRIBUTE = r"\#!?\[(?:[^\[\]]|\[[^\]]*\])*\]\s*"
VISIBILITY = r"(pub(?:\s*\([^)]*\))?\s+)?"
MODULE = re.compile(r"\bmod\s+(\w+)\s*;")
MODULE_WITH_PATH = re.compile(rf'#\[path\s*=\s*"([^"]+)"\]\s*(?:{ATTRIBUTE})*{VISIBILITY}{MODULE.pattern}')
USE = re.compile(rf"\b{VISIBILITY}use\s+([^;]+);")
TEST_ITEM = re.compile(r"#\[cfg\((?:test|(?:any|all)\(\s*test\b[^\]]*)\)\]")
DEFINED = re.compile(r"\b(?:fn|struct|enum|union|trait|const|static|type|macro_rules!)\s+(?:mut\s+)?(\w+)")
PATH = re.compile(r"(?<![\w:])(?:r#)?(\w+)((?:\s*::\s*\w+)+)")


class Module:
    """A Rust module: its code, its child modules and its imported names."""

    def __init__(self, name, parent, path, code):
        self.name, self.parent, self.path = name, parent, path
        self.children, self.imports, self.globs = {}, {}, []
        self.reexports = {}
        # The names that the module defines, or None until `parse_uses` has run.
        self.defined = None
        self.code, self.uses = code, []
        self.root = parent.root if parent else self

    def qualified_name(self):
        """Returns the module's path from the crate root, such as `engine::shard`."""
        return f"{self.parent.qualified_name()}::{self.name}" if self.parent else self.name

    def ancestry(self):
        """Returns the module's ancestors and the module itself, starting at the crate root."""
        return [*(self.parent.ancestry() if self.parent else []), self]


def find_cycles(crate_root):
    """Returns the import cycles of the crate whose `lib.rs` or `main.rs` is `crate_root`.

    Each cycle is a pair of the parent module's path and the edges, as `{(from, to): ["file:line name", ...]}`.
    """
    modules = list(read_crate(crate_root))
    edges = collections.defaultdict(list)
    for module in modules:
        for target, name, line in imports_of(module):
            if target is not module:
                edges[module, target].append(f"{module.path.name}:{line} {name}")
    found = []
    for above in modules:
        if not above.children:
            continue
        sibling_edges = collections.defaultdict(list)
        for (importer, imported), names in edges.items():
            pair = child_containing(above, importer), child_containing(above, imported)
            if None not in pair and above not in pair and pair[0] is not pair[1]:
                sibling_edges[pair].extend(names)
        for subtrees in strongly_connected_components(sibling_edges):
            inside = {
                pair: names for pair, names in sibling_edges.items() if pair[0] in subtrees and pair[1] in subtrees
            }
            found.append(
                (
                    above.qualified_name(),
                    {(a.qualified_name(), b.qualified_name()): names for (a, b), names in inside.items()},
                )
            )
    return found


def child_containing(above, module):
    """Returns the child of `above` that contains `module`, `above` itself if they are equal, or else None."""
    chain = module.ancestry()
    if above not in chain:
        return None
    depth = chain.index(above)
    return chain[min(depth + 1, len(chain) - 1)]


def strongly_connected_components(edges):
    """Yields the strongly connected components that contain a cycle, in a deterministic order."""
    successors = collections.defaultdict(set)
    for a, b in edges:
        successors[a].add(b)

    def reachable_from(start):
        seen, stack = set(), [start]
        while stack:
            for subtree in successors[stack.pop()] - seen:
                seen.add(subtree)
                stack.append(subtree)
        return seen

    reached = {subtree: reachable_from(subtree) for subtree in list(successors)}
    done = set()
    for subtree in sorted(reached, key=Module.qualified_name):
        if subtree in reached[subtree] and subtree not in done:
            component = {other for other in reached[subtree] if subtree in reached.get(other, ())}
            done |= component
            yield component


def read_crate(crate_root):
    def read(name, parent, path, folder):
        module = Module(name, parent, path, code_of(path))
        yield module
        yield from read_items(module, folder)

    def read_items(module, folder):
        # `Module.code` has no string literals.
        source = module.path.read_text(encoding="utf-8")
        given_paths = {name: path for path, _, name in MODULE_WITH_PATH.findall(source)}
        for name in MODULE.findall(module.code):
            given = given_paths.get(name)
            candidates = [module.path.parent / given] if given else [folder / f"{name}.rs", folder / name / "mod.rs"]
            path = next((path for path in candidates if path.exists()), None)
            if path is None or is_test(path) or is_generated(path):
                continue
            below = path.parent if path.name == "mod.rs" else path.parent / path.stem
            for child in read(name, module, path, below):
                if child.parent is module:
                    module.children[child.name] = child
                yield child

    crate = crate_root.parent.parent.name
    yield from read(crate, None, crate_root, crate_root.parent)


def is_test(path):
    return path.stem == "tests" or path.stem.endswith("_tests") or "tests" in path.parent.parts


def is_generated(path):
    return path.read_text(encoding="utf-8").startswith("//! Generated from ")


def code_of(path):
    """Returns a file's text with comments, literals and test-only items blanked. Line numbers are preserved."""
    code = NOT_CODE.sub(lambda found: blank(found[0]), path.read_text(encoding="utf-8"))
    while found := TEST_ITEM.search(code):
        end = end_of_item(code, found.end())
        code = code[: found.start()] + blank(code[found.start() : end]) + code[end:]
    return code


def blank(text):
    return "\n".join(" " * len(line) for line in text.split("\n"))


def end_of_item(code, start):
    """Returns the offset after the `;` or closing brace that ends the item at `start`."""
    depth = 0
    for at in range(start, len(code)):
        if code[at] == "{":
            depth += 1
        elif code[at] == "}":
            depth -= 1
            if depth <= 0:
                return at + 1
        elif code[at] == ";" and depth == 0:
            return at + 1
    return len(code)


def imports_of(module):
    """Yields the defining module, the name and the line number of each import in `module`."""
    parse_uses(module)
    code = USE.sub(lambda found: blank(found[0]), module.code)
    for path, line, is_reexport in module.uses:
        if is_reexport and not re.search(rf"(?<![\w:]){path[-1]}\b", code):
            continue
        target = resolve(module, path)
        # Importing a module is not an edge by itself. The paths that use it are handled by the next loop.
        if target and not (target[1] is None):
            yield target[0], path[-1], line
    for found in PATH.finditer(code):
        path = [found[1], *re.findall(r"\w+", found[2])]
        target = resolve(module, path, in_code=True)
        if target and target[1] is not None:
            yield target[0], "::".join(path), code.count("\n", 0, found.start()) + 1


def parse_uses(module):
    """Parses the `use` items of a module into its name tables, unless that was already done."""
    if module.defined is not None:
        return
    module.defined = set(DEFINED.findall(module.code))
    for found in USE.finditer(module.code):
        line = module.code.count("\n", 0, found.start(2)) + 1
        for path, alias in flatten_use_tree(re.sub(r"\s+", " ", found[2]).strip()):
            if path[-1] == "*":
                module.globs.append(path[:-1])
                continue
            module.imports.setdefault(alias, path)
            module.uses.append((path, line, bool(found[1])))


def flatten_use_tree(tree, prefix=()):
    """Flattens a use tree: `a::{b, c as d}` yields `(["a", "b"], "b")` and `(["a", "c"], "d")`."""
    head, brace, rest = tree.partition("{")
    if brace:
        prefix = (*prefix, *re.findall(r"\w+", head))
        depth, part = 0, ""
        for letter in rest[: rest.rindex("}")] + ",":
            depth += (letter == "{") - (letter == "}")
            if letter == "," and depth == 0:
                if part.strip():
                    yield from flatten_use_tree(part.strip(), prefix)
                part = ""
            else:
                part += letter
        return
    path, _, alias = tree.partition(" as ")
    path = [*prefix, *re.findall(r"\w+|\*", path)]
    if path[-1] == "self" and len(path) > 1:
        path = path[:-1]
    yield path, alias.strip() or path[-1]


def resolve(module, path, in_code=False, visited=()):
    """Resolves a path to `(module, name)`, to `(module, None)` for a module, or to None if it is external."""
    head, rest = path[0], list(path[1:])
    if head == "crate":
        at = module.root
    elif head == "self":
        at = module
    elif head == "super":
        at = module.parent
    elif head in module.children:
        at = module.children[head]
    elif in_code and head in module.imports and module.imports[head][0] != head:
        return follow(module, [head, *rest], visited)
    else:
        return None
    while at and rest and rest[0] == "super":
        at, rest = at.parent, rest[1:]
    return follow(at, rest, visited) if at else None


def follow(at, rest, visited):
    """Resolves the segments `rest`, starting at module `at` and following re-exports."""
    parse_uses(at)
    while rest and rest[0] in at.children:
        at, rest = at.children[rest[0]], rest[1:]
        parse_uses(at)
    if not rest:
        return at, None
    name = rest[0]
    if (at, name) in visited:
        return None
    visited = (*visited, (at, name))
    if name in at.imports and name not in at.defined:
        target = at.imports[name]
        # An import from another crate resolves to None.
        return resolve(at, [*target, *rest[1:]], visited=visited)
    if name in at.defined:
        return at, name
    for path in at.globs:
        target = resolve(at, [*path, *rest], visited=visited)
        if target and target[1] is not None and target[1] in getattr(target[0], "defined", ()):
            return target
    return at, name


def subtree_names(cycle):
    """Returns the sorted names of the subtrees in a cycle."""
    above, edges = cycle
    return sorted({subtree.removeprefix(above + "::") for pair in edges for subtree in pair})


def format_cycle(cycle):
    """Formats a cycle: its shortest loop first, then the other edges between its subtrees."""
    above, edges = cycle
    successors = collections.defaultdict(list)
    for a, b in sorted(edges):
        successors[a].append(b)
    chain = min(
        (chain for subtree in successors if (chain := shortest_cycle(successors, subtree))),
        key=lambda chain: (len(chain), chain),
    )
    pairs = list(zip(chain, chain[1:]))
    lines = [f"cycle in {above}: " + " -> ".join(subtree.removeprefix(above + "::") for subtree in chain)]
    for pair in [*pairs, *sorted(pair for pair in edges if pair not in pairs)]:
        names = sorted(set(edges[pair]))
        more = f" and {len(names) - 4} more" if len(names) > 4 else ""
        lines.append(f"    {'  ' if pair in pairs else '(and) '}{pair[0]} -> {pair[1]}: " + ", ".join(names[:4]) + more)
    return "\n".join(lines)


def shortest_cycle(successors, start):
    """Returns the shortest path from `start` back to itself, or None."""
    queue = collections.deque([[start]])
    seen = set()
    while queue:
        chain = queue.popleft()
        for subtree in successors[chain[-1]]:
            if subtree == start:
                return [*chain, start]
            if subtree not in seen:
                seen.add(subtree)
                queue.append([*chain, subtree])
    return None
