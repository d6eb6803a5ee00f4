"""Parts that every daemon needs: logging, signals, systemd, metrics and local servers."""
