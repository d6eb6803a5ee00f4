"""Mark single cases as ``slow``, which moves them from `make test` to `make test-all`.

The marker on a test applies to all of its cases. This marks only two::

    @pytest.mark.parametrize("delay_ms", [20, *slow(0, 80)])
"""

from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from _pytest.mark.structures import ParameterSet


def slow(*values: Any) -> "list[ParameterSet]":
    """Return slow cases for ``parametrize``. A tuple has one value for each argument."""
    return [
        pytest.param(*(value if isinstance(value, tuple) else (value,)), marks=pytest.mark.slow)
        for value in values
    ]
