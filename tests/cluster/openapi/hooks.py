"""Schemathesis hooks that make generated requests reach stored data.

Nearly every random request names an unknown keyspace or has a malformed token, and is rejected
before it is executed. Most requests are therefore redirected to a keyspace that exists, without
their free-form parameters. The choice depends only on the request, so it adds no randomness.
"""

import json
import os
import zlib

import schemathesis

KEYSPACES = ["default", "strong", "strong", "siblings", "record", "record"]
QUORUM_ONLY = {"level", "read_quorum", "write_quorum", "sloppy"}
FREE_FORM = {
    "consistency", "context", "cursor", "max_staleness", "timeout", "ttl",
    "Coterie-Session", "Idempotency-Key", "If-Match", "If-None-Match", "X-Coterie-Context",
}


@schemathesis.hook
def before_call(context, case, kwargs):
    # Binary and absent bodies are left out, because their `repr` may contain a memory address.
    request = json.dumps([case.path_parameters, case.query, case.body], default=lambda _: None)
    choice = zlib.crc32(request.encode()) % (len(KEYSPACES) + 1)
    # Do not let the nodes read arbitrary directories or contact other hosts.
    if "destination" in case.query:
        case.query["destination"] = os.environ["BACKUP_DIRECTORY"]
    if choice == len(KEYSPACES):
        return
    keyspace = KEYSPACES[choice] if "keyspace" in case.path_parameters else "default"
    if isinstance(case.path_parameters.get("keyspace"), str) and case.path_parameters["keyspace"]:
        case.path_parameters["keyspace"] = keyspace
    # This includes requests that are invalid on purpose, which would otherwise be rejected for the
    # wrong reason. Schemathesis decides again whether a modified request is valid.
    for name in FREE_FORM | (QUORUM_ONLY if keyspace == "strong" else set()):
        case.query.pop(name, None)
        case.headers.pop(name, None)
