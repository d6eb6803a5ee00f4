"""The replicated log: its interface, and the engines that implement it."""
