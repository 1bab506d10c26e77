#!/usr/bin/env bash
# Builds the book, and checks its contents and the links and anchors in it and in the Markdown files.
source "$(dirname "$0")/lib.sh"

use_conda_tools mdbook lychee
mdbook build docs --dest-dir "$dir/book"

if grep -rnoE --include '*.html' '(^|[ (>])(–|—)[a-z][a-z-]+' "$dir/book"; then
    echo "these flags have a dash instead of two hyphens; see smart-punctuation in docs/book.toml" >&2
    exit 1
fi

# The 404 page uses absolute links, which only resolve on a web server.
rm "$dir/book/404.html"
lychee --offline --include-fragments --no-progress "$dir/book/**/*.html" ./*.md
