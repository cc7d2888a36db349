"""Tell PyInstaller about the modules that mpqueue imports by name, which it cannot detect."""

import os
from pathlib import Path

# These modules are optional. PyInstaller includes those that are installed.
_LIBRARIES = (
    "cryptography.exceptions",
    "cryptography.hazmat.primitives.ciphers.aead",
    "cryptography.hazmat.primitives.hashes",
    "cryptography.hazmat.primitives.kdf.hkdf",
    "lmdb",
    "msgpack",
    "prometheus_client",
    "rocksdict",
)
# The rest of mpqueue never imports these modules, and they have large dependencies.
_OMITTED = (
    "mpqueue.__main__",
    "mpqueue.cli",
    "mpqueue.django",
    "mpqueue.otel",
    "mpqueue._sinks.sql.alembic_plugin",
    __name__,
)


def hook_dirs() -> list[str]:
    """Return the directory of hook-mpqueue.py. PyInstaller calls this through an entry point."""
    return [os.path.dirname(__file__)]


def hidden_imports() -> list[str]:
    """Return the names of the modules that a frozen program may need."""
    package = Path(__file__).parents[2]
    paths = (path.relative_to(package.parent).with_suffix("") for path in package.rglob("*.py"))
    names = (".".join(path.parts).removesuffix(".__init__") for path in paths)
    return [*sorted(name for name in names if not name.startswith(_OMITTED)), *_LIBRARIES]
