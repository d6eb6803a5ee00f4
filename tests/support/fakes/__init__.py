"""Fakes that hold state and refuse what the real thing refuses."""
