"""Sign-in with OpenID Connect. Clients get an ID token from the provider; servers only verify it.

Start with ``id_tokens``, which verifies a token and assigns its role. ``provider`` fetches the
keys, and ``discovery`` reads the provider's addresses for the servers and for ``wgmap login``.
"""
