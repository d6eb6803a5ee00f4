"""The commands that prepare a machine as a map server: ``init``, ``join`` and ``open-api``."""
