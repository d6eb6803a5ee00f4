"""Imports every module of an installed package, and whatever those import, even in a function.

install.sh runs it with the package's interpreter.
"""

import ast
import importlib
import sys
from pathlib import Path

MODULES = Path(sys.prefix, "modules")

files = sorted(MODULES.glob("wgmap*/**/*.py"))
assert files
for file in files:
    name = ".".join(file.relative_to(MODULES).with_suffix("").parts)
    importlib.import_module(name.removesuffix(".__init__"))
    for node in ast.walk(ast.parse(file.read_bytes())):
        if isinstance(node, ast.Import):
            for alias in node.names:
                importlib.import_module(alias.name)
        elif isinstance(node, ast.ImportFrom) and node.module:
            importlib.import_module(node.module)
