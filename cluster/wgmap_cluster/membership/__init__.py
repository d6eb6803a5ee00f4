"""What a server knows about the servers of its cluster: their list, and their endpoints."""
