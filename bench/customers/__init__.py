"""A cluster whose customers are its tenants, with up to 100,000 of them."""
