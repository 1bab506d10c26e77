#!/usr/bin/env bash
# with-helm.sh COMMAND...: runs the command with `helm` in its PATH.
source "$(dirname "$0")/lib.sh"

use_conda_tools helm
"$@"
