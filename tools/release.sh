#!/usr/bin/env bash
# Builds and tests the files of a release, and publishes nothing. See `tools/release.sh --help`.
set -euo pipefail

top=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)
"$top/setup.sh" dev
PYTHONPATH=$top exec "$top/.venv/bin/python" -P -m tools.release "$@"
