#!/usr/bin/env bash
# Builds the book, and checks the links and anchors in it and in the top-level Markdown files.
source "$(dirname "$0")/lib.sh"

use_conda_tools mdbook lychee
mdbook build docs --dest-dir "$dir/book"
# The 404 page uses absolute links, which only resolve on a web server.
rm "$dir/book/404.html"
lychee --offline --include-fragments --no-progress "$dir/book/**/*.html" ./*.md
