"""Load: simulated clients, agents, operators, data flows; all of it is recorded."""
