"""The HTTP API and the web page (docs/reference/http-api.md).

`hafw.node.web.server` is the daemon hafw-webd, which speaks HTTP without privileges. The modules
here are shared with hafwd, which checks tokens and carries out requests
(`hafw.node.web.requests`).
"""
