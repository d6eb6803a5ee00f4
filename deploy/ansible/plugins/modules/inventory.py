"""The documentation of the action ``inventory``, which runs on the control host."""

DOCUMENTATION = """
module: inventory
short_description: Read and validate the variables of all hosts of the play
description:
  - Run it with C(run_once). It contacts no host, and leaves out those that have the facts already.
author: The wgmap developers
options:
  validate:
    description:
      - Whether to check the map servers, agents and shared gateways against the argument specs of
        their roles and against each other. Other hosts are then left out, and the task fails with
        the errors of all hosts. Otherwise a variable that cannot be read only causes a warning.
    type: bool
    default: false
"""

EXAMPLES = """
- name: Validate the inventory
  wgmap.rollout.inventory:
    validate: true
  run_once: true
"""

RETURN = """
facts:
  description: By host, the variables of the role C(common) that the other roles read.
  type: dict
  returned: success
"""
