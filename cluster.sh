#!/usr/bin/env bash
# `quorumlog cluster` for this source tree: a local cluster, with its files in .cluster. `./cluster.sh help` lists
# what it does. Installs the program into .venv first if necessary.
set -euo pipefail

top=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd -P)
export QUORUMLOG_CLUSTER_DIR=${QUORUMLOG_CLUSTER_DIR:-$top/.cluster}

[[ $# -gt 0 ]] || set -- help
case $1 in
    start | restore | restart | add | replace | ui | demo | bench) "$top/setup.sh" ;; # they start nodes, which need the current packages
    # The others work without a network, even after an update. They need a supported Python, and find the nodes with psutil.
    *) [[ -x $top/.venv/bin/python ]] && compgen -G "$top/.venv/lib/python3.1[45]*/site-packages/psutil" >/dev/null || "$top/setup.sh" ;;
esac
# In a tree that was moved or copied, .venv names the old path until setup.sh has run.
grep -qsxF "$top/packages/client" "$top"/.venv/lib/*/site-packages/*.pth ||
    export PYTHONPATH=$top:$top/packages/client${PYTHONPATH:+:$PYTHONPATH}
# -P: a directory called quorumlog, where the user is, is not this program.
exec "$top/.venv/bin/python" -P -m quorumlog_cli.cluster_sh "$@"
