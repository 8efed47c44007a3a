"""Finds import cycles between the modules of a Rust crate, from its `mod` and `use` items and the paths in its code.

A *subtree* is a module with all of its descendants. Sibling subtrees must not import each other in a cycle, at any
level of the crate. The parent module is excluded from cycles among its children, because it declares them and they may
use its items.

Test code is exempt: `*_tests.rs`, `tests.rs`, and items under `#[cfg(test)]` or `#[cfg(any(test, ...))]`. A `pub use`
that only re-exports a name is not an import; users of the name import it from the module that defines it. Method calls
are not detected, because no path names them, but the type that has the methods is.
"""

import collections
import pathlib
import re

KEYWORDS = {"crate", "self", "super"}
# Matches text that is not code: comments, string literals and character literals (but not lifetimes).
NOT_CODE = re.compile(
    r"""//[^\n]* | /\*.*?\*/ | b?r(\#*)".*?"\1 | b?"(?:[^"\\]|\\.)*" | b?'(?:[^'\\\n]|\\[^\n]|\\u\{[0-9a-fA-F]+\}|\\x[0-9a-fA-F]{2})'""",
    re.S | re.X,
)
ATTRIBUTES = r"((?:\#!?\[(?:[^\[\]]|\[[^\]]*\])*\]\s*)*)"
VISIBILITY = r"(pub(?:\s*\([^)]*\))?\s+)?"
MODULE = re.compile(ATTRIBUTES + VISIBILITY + r"\bmod\s+(\w+)\s*([;{])")
USE = re.compile(ATTRIBUTES + VISIBILITY + r"\buse\s+([^;]+);")
TEST_ITEM = re.compile(r"#\[cfg\((?:test|(?:any|all)\(\s*test\b[^\]]*)\)\]")
DEFINED = re.compile(r"\b(?:fn|struct|enum|union|trait|const|static|type|macro_rules!)\s+(?:mut\s+)?(\w+)")
PATH = re.compile(r"(?<![\w:])(?:r#)?(\w+)((?:\s*::\s*\w+)+)")


class Module:
    """A Rust module: its code, its child modules and its imported names."""

    def __init__(self, name, parent, path, code):
        self.name, self.parent, self.path = name, parent, path
        self.children, self.imports, self.globs = {}, {}, []
        self.handed_on = {}
        self.code, self.uses = code, []
        self.root = parent.root if parent else self

    def where(self):
        """Returns the module's path from the crate root, such as `engine::shard`."""
        return f"{self.parent.where()}::{self.name}" if self.parent else self.name

    def ancestry(self):
        """Returns the module's ancestors and the module itself, starting at the crate root."""
        return [*(self.parent.ancestry() if self.parent else []), self]


def circles_of(crate_root):
    """Returns the import cycles of the crate whose `lib.rs` or `main.rs` is `crate_root`.

    Each cycle is a pair of the parent module's path and the edges, as `{(from, to): ["file:line name", ...]}`.
    """
    modules = list(read_crate(crate_root))
    arrows = collections.defaultdict(list)
    for module in modules:
        for target, name, line in imports_of(module):
            if target is not module:
                arrows[module, target].append(f"{module.path.name}:{line} {name}")
    found = []
    for above in modules:
        if not above.children:
            continue
        between = collections.defaultdict(list)
        for (importer, imported), names in arrows.items():
            pair = room_below(above, importer), room_below(above, imported)
            if None not in pair and above not in pair and pair[0] is not pair[1]:
                between[pair].extend(names)
        for rooms in tied(between):
            inside = {pair: names for pair, names in between.items() if pair[0] in rooms and pair[1] in rooms}
            found.append((above.where(), {(a.where(), b.where()): names for (a, b), names in inside.items()}))
    return found


def room_below(above, module):
    """Returns the child of `above` that contains `module`, `above` itself if they are equal, or else None."""
    way = module.ancestry()
    if above not in way:
        return None
    depth = way.index(above)
    return way[min(depth + 1, len(way) - 1)]


def tied(arrows):
    """Yields the strongly connected components that contain a cycle, in a deterministic order."""
    onward = collections.defaultdict(set)
    for a, b in arrows:
        onward[a].add(b)

    def reach(start):
        seen, ahead = set(), [start]
        while ahead:
            for room in onward[ahead.pop()] - seen:
                seen.add(room)
                ahead.append(room)
        return seen

    reached = {room: reach(room) for room in list(onward)}
    done = set()
    for room in sorted(reached, key=Module.where):
        if room in reached[room] and room not in done:
            together = {other for other in reached[room] if room in reached.get(other, ())}
            done |= together
            yield together


def read_crate(crate_root):
    def read(name, parent, path, folder):
        module = Module(name, parent, path, code_of(path))
        yield module
        yield from read_items(module, folder)

    def read_items(module, folder):
        for attributes, _, name, kind in MODULE.findall(module.code):
            if kind == "{":
                continue
            given = re.search(r'path\s*=\s*"([^"]+)"', raw_attributes(module.path, name))
            candidates = [module.path.parent / given[1]] if given else [folder / f"{name}.rs", folder / name / "mod.rs"]
            path = next((path for path in candidates if path.exists()), None)
            if path is None or is_test(path):
                continue
            below = path.parent if path.name == "mod.rs" else path.parent / path.stem
            for child in read(name, module, path, below):
                if child.parent is module:
                    module.children[child.name] = child
                yield child

    crate = crate_root.parent.parent.name
    yield from read(crate, None, crate_root, crate_root.parent)


def raw_attributes(path, name):
    """Returns the attributes of `mod name;` from the source file, because `Module.code` has no string literals."""
    found = re.search(ATTRIBUTES + VISIBILITY + rf"mod\s+{name}\s*;", path.read_text(encoding="utf-8"))
    return found[1] if found else ""


def is_test(path):
    return path.stem == "tests" or path.stem.endswith("_tests") or "tests" in path.parent.parts


def code_of(path):
    """Returns a file's text with comments, literals and test-only items blanked. Line numbers are preserved."""
    code = NOT_CODE.sub(lambda found: blank(found[0]), path.read_text(encoding="utf-8"))
    while found := TEST_ITEM.search(code):
        end = end_of_item(code, found.end())
        code = code[: found.start()] + blank(code[found.start() : end]) + code[end:]
    return code


def blank(text):
    return re.sub(r"[^\n]", " ", text)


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
    scopes(module)
    code = module.code
    for found in USE.finditer(code):
        code = code[: found.start()] + blank(found[0]) + code[found.end() :]
    for path, line, is_handed_on in module.uses:
        if is_handed_on and not re.search(rf"(?<![\w:]){path[-1]}\b", code):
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


def scopes(module):
    """Parses the `use` items of a module into its name tables, unless that was already done."""
    if module.uses or module.imports or module.globs:
        return
    module.defined = set(DEFINED.findall(module.code))
    for found in USE.finditer(module.code):
        line = module.code.count("\n", 0, found.start(3)) + 1
        for path, alias in spread(re.sub(r"\s+", " ", found[3]).strip()):
            if path[-1] == "*":
                module.globs.append(path[:-1])
                continue
            module.imports.setdefault(alias, path)
            module.uses.append((path, line, bool(found[2])))


def spread(tree, before=()):
    """Flattens a use tree: `a::{b, c as d}` yields `(["a", "b"], "b")` and `(["a", "c"], "d")`."""
    head, brace, rest = tree.partition("{")
    if brace:
        before = (*before, *re.findall(r"\w+", head))
        depth, part = 0, ""
        for letter in rest[: rest.rindex("}")] + ",":
            depth += (letter == "{") - (letter == "}")
            if letter == "," and depth == 0:
                if part.strip():
                    yield from spread(part.strip(), before)
                part = ""
            else:
                part += letter
        return
    path, _, alias = tree.partition(" as ")
    path = [*before, *re.findall(r"\w+|\*", path)]
    if path[-1] == "self" and len(path) > 1:
        path = path[:-1]
    yield path, alias.strip() or path[-1]


def resolve(module, path, in_code=False, asked=()):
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
        return follow(module, [head, *rest], asked)
    else:
        return None
    while at and rest and rest[0] == "super":
        at, rest = at.parent, rest[1:]
    return follow(at, rest, asked) if at else None


def follow(at, rest, asked):
    """Resolves the segments `rest`, starting at module `at` and following re-exports."""
    scopes(at)
    while rest and rest[0] in at.children:
        at, rest = at.children[rest[0]], rest[1:]
        scopes(at)
    if not rest:
        return at, None
    name = rest[0]
    if (at, name) in asked:
        return None
    asked = (*asked, (at, name))
    if name in at.imports and name not in at.defined:
        target = at.imports[name]
        # An import from another crate resolves to None.
        return resolve(at, [*target, *rest[1:]], asked=asked)
    if name in at.defined:
        return at, name
    for path in at.globs:
        target = resolve(at, [*path, *rest], asked=asked)
        if target and target[1] is not None and target[1] in getattr(target[0], "defined", ()):
            return target
    return at, name


def rooms_of(circle):
    """Returns the sorted names of the subtrees in a cycle."""
    above, arrows = circle
    return sorted({room.removeprefix(above + "::") for pair in arrows for room in pair})


def described(circle):
    """Formats a cycle: its shortest loop first, then the other edges between its subtrees."""
    above, arrows = circle
    onward = collections.defaultdict(list)
    for a, b in sorted(arrows):
        onward[a].append(b)
    way = min((way for room in onward if (way := way_round(onward, room))), key=lambda way: (len(way), way))
    pairs = list(zip(way, way[1:]))
    lines = [f"cycle in {above}: " + " -> ".join(room.removeprefix(above + "::") for room in way)]
    for pair in [*pairs, *sorted(pair for pair in arrows if pair not in pairs)]:
        names = sorted(set(arrows[pair]))
        more = f" and {len(names) - 4} more" if len(names) > 4 else ""
        lines.append(f"    {'  ' if pair in pairs else '(and) '}{pair[0]} -> {pair[1]}: " + ", ".join(names[:4]) + more)
    return "\n".join(lines)


def way_round(onward, start):
    """Returns the shortest path from `start` back to itself, or None."""
    ways = collections.deque([[start]])
    seen = set()
    while ways:
        way = ways.popleft()
        for room in onward[way[-1]]:
            if room == start:
                return [*way, start]
            if room not in seen:
                seen.add(room)
                ways.append([*way, room])
    return None
