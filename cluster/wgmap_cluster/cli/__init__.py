"""The ``wgmap`` command: a client of the admin API, with one module for each resource.

``main`` imports every module that declares commands, so these must be quick to import. Code that
needs pydantic, msgspec or aiohttp is in separate modules, which a command imports when it runs.
"""
