"""The report of a run: statistics, a plot, an HTML page and a summary."""
