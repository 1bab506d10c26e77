"""An mdBook preprocessor that replaces links to decision records with their numbers.

The records are not part of the book, so these links work only in the repository.
"""

import json
import re
import sys

DECISION_LINK = re.compile(r"\[([^\[\]]+)\]\((?:\.\./)*decisions/(\d+)?[^)]*\)")


def replace_link(link):
    text, number = link.groups()
    if number is None:
        return f"{text} (`docs/decisions/` in the repository)"
    return text if number in text else f"{text} (decision {number})"


def rewrite_chapter(item):
    if "content" in item:
        item["content"] = DECISION_LINK.sub(replace_link, item["content"])
    return item


# mdBook first passes `supports RENDERER`, and takes exit code 0 as a yes.
if len(sys.argv) == 1:
    _context, book = json.load(sys.stdin.buffer, object_hook=rewrite_chapter)
    json.dump(book, sys.stdout)
