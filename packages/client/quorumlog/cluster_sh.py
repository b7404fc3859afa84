"""`python -m quorumlog.cluster_sh`: the former name of `quorumlog_cli.cluster_sh`, which needs the server."""

import runpy

if __name__ == "__main__":
    runpy.run_module("quorumlog_cli.cluster_sh", run_name="__main__")
