"""Prints the variant of a node's OpenAPI document that the tests use.

Usage: strict.py DOCUMENT

The published document lets responses have further fields, so that generated clients keep working
with later versions. This variant forbids them, so that an undocumented field is an error. It also
omits the watch parameters, because Schemathesis would wait forever for the end of a watch.
"""

import json
import sys


def forbid_unknown_fields(schema):
    if "properties" in schema:
        schema.setdefault("additionalProperties", False)
    for variant in schema.get("oneOf", []):
        forbid_unknown_fields(variant)


with open(sys.argv[1]) as file:
    document = json.load(file)
for schema in document["components"]["schemas"].values():
    forbid_unknown_fields(schema)
for item in document["paths"].values():
    for operation in item.values():
        parameters = operation.get("parameters", [])
        parameters[:] = [it for it in parameters if it["name"] not in ("watch", "from")]
json.dump(document, sys.stdout)
