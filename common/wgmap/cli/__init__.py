"""Parts that every command line needs: output, progress, checks and exit codes."""
