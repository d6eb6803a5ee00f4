"""A machine of a shared gateway: a network namespace and an ordinary agent for each tenant.

Root in a tenant's namespace is hostile. Start reading at ``supervisor``; ``sandbox`` confines a
tenant's programs, and ``machine_rules`` its packets.
"""
