"""Check the contents of the sdist and wheel, and test the wheel in a clean environment.

Usage: python tests/project/packaging/check.py OUT [PYTHON ...]

If OUT contains no wheel, both distributions are built there, which requires the `build` package.
The `scikit-build-core` package is always required.
For each PYTHON (default: this interpreter), the wheel is installed in a new virtual environment
with no build tools on PATH. Then smoke.py runs there without any environment variables.
"""

import os
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]


def only(directory: Path, pattern: str) -> Path:
    """Return the only file in the directory that matches the pattern."""
    found = sorted(directory.glob(pattern))
    assert len(found) == 1, f"{directory}: expected one {pattern}, found {found}"
    return found[0]


def check_contents(sdist: Path, wheel: Path) -> None:
    """Check that the sdist has all C sources, and the wheel has only the stable-ABI binary."""
    with tarfile.open(sdist) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    native = {str(path.relative_to(ROOT)) for path in ROOT.glob("mpqueue/native/**/*.[ch]")}
    assert len(native) >= 100, f"found only {len(native)} C files"
    wanted = native | {"LICENSE", "README.md", "pyproject.toml", "mpqueue/native/CMakeLists.txt"}
    assert wanted <= names, f"missing from the sdist: {sorted(wanted - names)}"
    assert f"-cp3{min(sys.version_info.minor, 15)}-abi3-" in wheel.name, wheel.name
    with zipfile.ZipFile(wheel) as archive:
        inside = set(archive.namelist())
    assert {"mpqueue/py.typed", "mpqueue/_native.pyi", "mpqueue/_native.abi3.so"} <= inside
    sources = [name for name in inside if name.startswith("mpqueue/native/")]
    assert not sources, f"the wheel contains C sources: {sources}"


def check_other_systems_are_refused() -> None:
    """Check that the first build step on macOS and Windows stops with a pointer to the guide."""
    for system in ("darwin", "win32"):
        script = (
            "import sys, sysconfig, scikit_build_core.build.wheel; "
            "from scikit_build_core import build; "
            f"sysconfig.get_config_vars(); sys.platform = {system!r}; "
            "build.prepare_metadata_for_build_wheel(sys.argv[1])"
        )
        with tempfile.TemporaryDirectory() as out:
            command = [sys.executable, "-c", script, out]
            done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
        page = "docs/howto/deployment.md"
        assert done.returncode != 0 and page in done.stdout + done.stderr, done
        assert (ROOT / page).exists()


def install_and_smoke(python: str, wheel: Path) -> None:
    """Install the wheel in a new virtual environment without build tools and run smoke.py."""
    with tempfile.TemporaryDirectory() as directory:
        venv = Path(directory) / "venv"
        subprocess.run([python, "-m", "venv", "--without-pip", str(venv)], check=True)
        tools = Path(directory) / "no-tools"
        tools.mkdir()
        environment = {**os.environ, "PATH": str(tools)}
        environment.pop("CC", None)
        pip = [sys.executable, "-m", "pip", "--python", venv, "-q"]
        # PyPI has no wheel of posix-ipc for these Python versions, so build one beforehand.
        subprocess.run([*pip, "wheel", "--wheel-dir", directory, "posix-ipc"], check=True)
        subprocess.run(
            [*pip, "install", "--no-compile", "--find-links", directory, wheel],
            check=True,
            env=environment,
        )
        subprocess.run(
            [str(venv / "bin/python"), "-I", str(HERE / "smoke.py"), str(venv / "bin")],
            check=True,
            env={},
            cwd=directory,
        )


def main() -> None:
    """Build the distributions if necessary and run all checks."""
    out = Path(sys.argv[1])
    pythons = sys.argv[2:] or [sys.executable]
    front_end = [sys.executable, "-m", "build", "--outdir", str(out), str(ROOT)]
    if not any(out.glob("*.whl")):
        subprocess.run(front_end, check=True, stdout=subprocess.DEVNULL)
    sdist, wheel = only(out, "*.tar.gz"), only(out, "*.whl")  # The wheel is built from the sdist.
    check_contents(sdist, wheel)
    check_other_systems_are_refused()
    for python in pythons:
        install_and_smoke(python, wheel)
    print(f"packaging ok: {sdist.name}, {wheel.name}")


main()
