"""The resources of the admin API, one in each file: request models, responses, handlers, routes.

Handlers read this server's copy of the state. They change the state by proposing a command to the
replicated log; one server decides whether the command is valid, and all store its rows.
``root`` assembles the resources, and ``route`` describes how a handler is called.
"""
