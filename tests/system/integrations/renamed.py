"""Runs a scenario with a library whose source has one attribute renamed, as a later release might.

Usage: ``python -m tests.system.integrations.renamed MODULES ATTRIBUTE SCENARIO [ARGUMENT]``.
``MODULES`` is a prefix of module names, and ``SCENARIO`` is a function of
``renamed_scenarios``.
"""

import asyncio
import logging
import re
import sys
from importlib import import_module
from importlib.machinery import PathFinder, SourceFileLoader
from typing import Any

MODULES, ATTRIBUTE, SCENARIO, *ARGUMENTS = sys.argv[1:]


class Renamer(SourceFileLoader):
    @classmethod
    def find_spec(cls, name: str, path: Any, target: Any = None) -> Any:
        spec = PathFinder.find_spec(name, path) if name.startswith(MODULES) else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = cls(name, spec.loader.path)
        return spec

    def get_code(self, fullname: str) -> Any:
        # Leave out the paths of imports, because a module can have the attribute's name.
        pattern = rf"(?<!grpc\.)\b{ATTRIBUTE}\b"
        return compile(re.sub(pattern, "_renamed", self.get_source(fullname)), self.path, "exec")


sys.meta_path.insert(0, Renamer)
logging.basicConfig(stream=sys.stdout, format="%(message)s")
scenarios = import_module("tests.system.integrations.renamed_scenarios")
asyncio.run(getattr(scenarios, SCENARIO)(*ARGUMENTS))
