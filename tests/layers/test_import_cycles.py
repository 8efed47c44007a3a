"""Checks that `scripts/check-layers` finds import cycles in any syntax, and reports no false ones."""

import importlib.util
import pathlib

import pytest

SCRIPT = pathlib.Path(__file__).parents[2] / "scripts" / "import_cycles.py"
spec = importlib.util.spec_from_file_location("import_cycles", SCRIPT)
import_cycles = importlib.util.module_from_spec(spec)
spec.loader.exec_module(import_cycles)


def analyze(folder, files):
    """Writes `files` as a crate. Returns the subtrees of each cycle, and the report."""
    for name, text in files.items():
        path = folder / "crate" / "src" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    cycles = import_cycles.find_cycles(folder / "crate" / "src" / "lib.rs")
    return [import_cycles.subtree_names(cycle) for cycle in cycles], "\n".join(map(import_cycles.format_cycle, cycles))


BASE_FILES = {"lib.rs": "mod a;\nmod b;\nmod c;\n", "c.rs": "pub struct C;"}
AB = ["a", "b"]


@pytest.mark.parametrize(
    "a",
    [
        "use crate::b::B;",
        "use crate::{b::{self, B as Other}, c::C};\nfn f(_: Other) {}",
        "use super::b::B;",
        "fn f() { crate::b::make() }",
        "use crate::b;\nfn f() -> b::B { b::make() }",
        "pub use crate::b::B;\nfn f(_: B) {}",
        '#[cfg(feature = "x")]\nuse crate::b::B;',
        "/* a */ // use it\nuse crate::c::C; use crate::b::B;",
    ],
)
def test_cycle_is_found_in_any_import_syntax(tmp_path, a):
    b = "use crate::a::A;\npub struct B;\npub fn make() -> B { B }"
    subtrees, report = analyze(tmp_path, {**BASE_FILES, "a.rs": a + "\npub struct A;", "b.rs": b})
    assert subtrees == [AB]
    assert "cycle in crate: a -> b -> a" in report and "b.rs:1 A" in report


@pytest.mark.parametrize(
    "a",
    [
        "use crate::c::C;",
        "// use crate::b::B;\n/// See [`crate::b::B`].",
        'const TEXT: &str = "use crate::b::B;";',
        "#[cfg(test)]\nmod tests {\n    use crate::b::B;\n}",
        "#[cfg(test)]\nuse crate::b::B;",
        '#[cfg(any(test, feature = "rig"))]\nmod rig {\n    use crate::b::B;\n}',
        "pub use crate::b::B;",
        "fn f() { let in_use = 1; std::b::make(); }",
    ],
)
def test_comments_tests_and_reexports_are_not_imports(tmp_path, a):
    subtrees, _ = analyze(
        tmp_path, {**BASE_FILES, "a.rs": a + "\npub struct A;", "b.rs": "use crate::a::A;\npub struct B;"}
    )
    assert subtrees == []


def test_reexported_name_resolves_to_its_defining_module(tmp_path):
    files = {
        "lib.rs": "mod a;\nmod b;\npub use a::*;\n",
        "a.rs": "mod deep;\npub use self::deep::Deep as A;\nuse crate::b::B;",
        "a/deep.rs": "pub struct Deep;",
        "b.rs": "use crate::A;\npub struct B;",
    }
    # `b` imports from the subtree `a`, even through a re-export at the crate root.
    assert analyze(tmp_path, files)[0] == [AB]


def test_cycles_are_found_at_every_level_and_exclude_the_parent_module(tmp_path):
    files = {
        "lib.rs": "mod room;\nmod c;\n",
        "room/mod.rs": "mod a;\nmod b;\npub struct Hall;\nfn f() { a::go(); b::go() }",
        "room/a.rs": "use super::Hall;\nuse super::b::B;\npub fn go() {}",
        "room/b.rs": "use super::Hall;\nuse super::super::c::C;\npub struct B;\npub fn go() {}",
        "c.rs": "pub struct C;",
    }
    assert analyze(tmp_path, files)[0] == []
    files["room/b.rs"] += "\nfn back() { super::a::go() }"
    files["c.rs"] += "\nuse crate::room::Hall;"
    assert analyze(tmp_path, files)[0] == [["c", "room"], AB]


def test_shortest_cycle_is_reported_first(tmp_path):
    files = {
        "lib.rs": "mod a;\nmod b;\nmod c;\nmod d;\n",
        "a.rs": "use crate::b::B;\nuse crate::c::C;\npub struct A;",
        "b.rs": "use crate::c::C;\npub struct B;",
        "c.rs": "use crate::d::D;\nuse crate::a::A;\npub struct C;",
        "d.rs": "pub struct D;",
    }
    subtrees, report = analyze(tmp_path, files)
    assert subtrees == [["a", "b", "c"]]
    assert report.splitlines()[0] == "cycle in crate: a -> c -> a"
    assert "(and) crate::a -> crate::b" in report and "crate::d" not in report
