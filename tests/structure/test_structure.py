"""The packages: their public APIs, the names of modules, and what may be imported where."""

import ast
import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

TOP = Path(__file__).resolve().parents[2]
SOURCE = TOP / "src" / "collective"
PACKAGES = sorted(path.name for path in SOURCE.iterdir() if (path / "__init__.py").exists())
MODULES = sorted(path for path in SOURCE.rglob("*.py") if "_pb2" not in path.name)
FORBIDDEN_NAMES = {"utils", "helpers", "common", "misc", "base", "manager"}


def imports_of(path: Path) -> set[str]:
    """Every module that a file imports, at the top or inside."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            found.add(node.module)
    return found


@pytest.mark.parametrize("package", PACKAGES)
def test_every_package_has_a_public_api(package: str) -> None:
    """`__init__` says what the package is for and lists names that exist."""
    module = importlib.import_module(f"collective.{package}")
    assert module.__doc__
    assert len(module.__doc__) > 80, "a sentence or two about the package"
    listed = module.__all__
    for name in listed:
        if not hasattr(module, name):
            importlib.import_module(f"collective.{package}.{name}")


def test_packages_are_in_the_architecture() -> None:
    """The table of packages names every one, and no other."""
    table = re.findall(r"^\| (\w+) \| ", (TOP / "ARCHITECTURE.md").read_text(), re.MULTILINE)
    named = [name for name in table if name not in ("package", "process", "question")]
    assert sorted(named) == PACKAGES


def test_module_names_say_what_is_inside() -> None:
    assert not FORBIDDEN_NAMES & {path.stem for path in MODULES}


def test_sql_and_fuse_stay_in_their_packages() -> None:
    """SQL in the catalogue and a bucket's index, pyfuse3 in the mount's adapter, gRPC and DNS in net, mDNS in one
    module. `core/schema` reads one pragma, since importing the catalogue takes a command half a second."""
    for path in MODULES:
        package = path.relative_to(SOURCE).parts[0]
        imported = imports_of(path)
        if package != "catalog" and path not in (SOURCE / "chunks" / "object_index.py", SOURCE / "core" / "schema.py"):
            assert "sqlite3" not in imported, path
        if path.parent != SOURCE / "mount" / "kernel":
            assert "pyfuse3" not in imported, path
        if package != "net":
            assert not {name.partition(".")[0] for name in imported} & {"grpc", "dns"}, path
        if path != SOURCE / "daemon" / "mdns.py":
            assert "zeroconf" not in {name.partition(".")[0] for name in imported}, path


def test_clocks_are_read_by_daemons_and_commands_alone() -> None:
    """Everything below takes `now` or a Clock."""
    for path in MODULES:
        if path.relative_to(SOURCE).parts[0] in ("daemon", "cli"):
            continue
        text = path.read_text()
        assert not re.search(r"\btime\.time\(", text), path
        assert "datetime.now" not in text, path


def test_help_is_instant() -> None:
    """`collective --help` loads neither gRPC nor FUSE."""
    code = (
        "import sys; from collective.cli.main import collective\n"
        "try: collective.main(['--help'], standalone_mode=False)\n"
        "except SystemExit: pass\n"
        "sys.exit(any(name in sys.modules for name in ('grpc', 'pyfuse3', 'cryptography')))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


def test_documents_are_linked() -> None:
    """Every page under docs is reachable from its index, and no link there is dead."""
    index = (TOP / "docs" / "README.md").read_text()
    links = set(re.findall(r"\]\(([^)#]+)\)", index))
    for link in links:
        assert (TOP / "docs" / link).exists(), link
    for page in (TOP / "docs").rglob("*.md"):
        if page.name != "README.md":
            assert str(page.relative_to(TOP / "docs")) in links, page


def test_commands_exist() -> None:
    """Every command that the help lists can be loaded."""
    from collective.cli.main import collective

    context = collective.make_context("collective", [], resilient_parsing=True)
    for name in collective.list_commands(context):
        assert collective.get_command(context, name) is not None


def modules_named_in(text: str) -> set[str]:
    """Those in backticks, as `mount/read/reader`."""
    return set(re.findall(rf"`((?:{'|'.join(PACKAGES)})(?:/[a-z_]+)+)`", text))


def test_modules_that_texts_name_exist() -> None:
    """In the architecture, the manual and docstrings; `identity/` is also a folder of a home."""
    for path in [TOP / "ARCHITECTURE.md", *(TOP / "docs").rglob("*.md"), *MODULES]:
        for name in modules_named_in(path.read_text()):
            assert name.startswith("identity/") or (SOURCE / name).is_dir() or (SOURCE / f"{name}.py").exists(), path


@pytest.mark.parametrize("walk", ["Reading a block in a mount", "Saving a file in a mount"])
def test_a_walk_through_the_code_fits_in_one_head(walk: str) -> None:
    section = (TOP / "ARCHITECTURE.md").read_text().split(f"## {walk}\n")[1].split("\n## ")[0]
    assert 5 < len(modules_named_in(section)) <= 15


def test_no_module_takes_an_unreadable_file_for_a_missing_one() -> None:
    """These methods of `Path` hide every error; `core.file_lookup` has functions that do not."""
    hiding = re.compile(r"\.(exists|is_dir|is_file)\(\)")
    assert [path.name for path in MODULES if hiding.search(path.read_text())] == []
