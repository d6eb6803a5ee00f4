"""The replicated log, implemented with Raft as a layer over PySyncObj.

Start at ``node.py``, which is one server without I/O; ``log.py`` runs it on an event loop.

"Raft paper" means Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm"
(extended version). "Raft thesis" means Ongaro, "Consensus: Bridging Theory and Practice".

tests/unit/cluster/log/raft/test_defects.py lists the defects of PySyncObj that this package fixes.
"""
