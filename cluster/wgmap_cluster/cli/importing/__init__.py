"""The work of ``wgmap peer import``. Start reading at ``run.import_file``.

Each format has a reader, which turns a file's text into a ``rows.Plan``.
"""
