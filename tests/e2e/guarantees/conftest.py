"""Fixtures for the tests of the cluster's guarantees."""

import pytest

from support.lisp_client import fresh_nonces


@pytest.fixture
def base() -> int:
    """A registration nonce above all that earlier tests or agents have used."""
    return fresh_nonces()
