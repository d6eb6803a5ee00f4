"""Signing in the ``wgmap`` command: ``wgmap trust``, and the certificates that other commands add.

A command that enrols, changes or removes a peer calls ``environment.registrar_for``. That returns
the plain ``Registrar``, or with $WGMAP_TRUST its subclass in ``signing``. Start reading at
``registrar``. Only ``commands``, ``environment`` and ``registrar`` are quick to import.
"""
