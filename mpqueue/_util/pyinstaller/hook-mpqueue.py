"""The hook that PyInstaller runs when it freezes a program that imports mpqueue."""

from PyInstaller.utils.hooks import copy_metadata

from mpqueue._util.pyinstaller import hidden_imports

hiddenimports = hidden_imports()
warn_on_missing_hiddenimports = False
datas = copy_metadata("mpqueue")  # `mpqueue.__version__` reads the metadata.
