"""A server's view of its cluster's membership: the list of servers, and their endpoints."""
