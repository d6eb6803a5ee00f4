"""A chaos run: a scenario's lab is loaded, broken, healed and checked."""
