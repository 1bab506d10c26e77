#!/usr/bin/env bash
# Checks the GitHub workflows. actionlint uses ShellCheck for the commands in them.
source "$(dirname "$0")/lib.sh"

use_conda_tools actionlint shellcheck
actionlint .github/workflows/*.yml
