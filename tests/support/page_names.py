"""The names under which earlier releases had the pages of their manual."""

from __future__ import annotations

from pathlib import PurePosixPath

_WITHOUT_FOLDERS = """
ack-policy actions auth backup bench checkout children cli client concepts consistency coordinator
coordinator.openapi.json databases disks etcd etcd-settings fault-injection fault-matrix histories
history.schema.json install invariants library limits members migrating-from-etcd monitoring mysql ngrpc
on-call operations outbox patterns patterns.zh plants proof records recovery security services signed-calls
sizing store stories tables testing tls tour tracing transactions traps two-data-centres values workers
workflows xa
"""
"""From 0.1.0 on, before docs/ had folders."""

_IN_FOLDERS = """
README benchmarks concepts install internals/availability internals/coordinator internals/etcd-version
internals/fault-matrix internals/invariants internals/long-runs internals/planted-bugs internals/releasing
internals/traps internals/workflows operations/auth operations/backup operations/coordinator-on-etcd
operations/coordinator operations/deploy operations/disks operations/leader-placement operations/members
operations/migrating-from-etcd operations/monitoring operations/notifications operations/records
operations/recovery operations/security operations/signed-calls operations/sizing
operations/stuck-transactions operations/tls operations/tokens operations/tracing operations/troubleshooting
operations/two-data-centres operations/upgrading operations/web-page raft/consistency raft/embedding
raft/histories raft/how-it-works raft/live-view raft/partition-tests raft/semi-sync reference/command-line
reference/commands reference/coordinator.openapi.json reference/etcd-settings reference/history.schema.json
reference/http-api reference/limits reference/ngrpc reference/settings reference/values
store/etcd-compatibility store/exactly-once store/python-client tour transactions/databases transactions/mysql
transactions/outbox transactions/patterns transactions/patterns.zh transactions/python-library
transactions/sagas transactions/tables transactions/xa workflows/child-workflows workflows/testing
workflows/tutorial workflows/workers workflows/writing
"""
"""Release 0.5.0, which also accepts each name without its folder."""

_ADDED_LATER = """
raft/how-it-works.zh raft/semi-sync.zh reference/access-control reference/coordinator-on-etcd
reference/database-support reference/deployment reference/failures reference/fault-testing reference/glossary
reference/interventions reference/observability reference/outbox-relay reference/participants
reference/raft-library reference/replication reference/signed-calls reference/store reference/transaction-api
reference/upgrading reference/workflow-api reference/workflow-testing
reference/store-client store/keys
reference/divergence reference/membership transactions/retries upgrades/from-0.1.0 upgrades/from-0.2.0
upgrades/from-0.3.0 upgrades/from-0.4.0 upgrades/from-0.5.0 upgrades/from-0.6.0 upgrades/from-0.7.0
upgrades/from-0.8.0 upgrades/from-0.9.0 upgrades/from-0.10.0 transactions/kafka transactions/kafka.zh
"""
"""The new pages of releases 0.6.0 to 0.12.0."""

_PAGES = (_WITHOUT_FOLDERS + _IN_FOLDERS + _ADDED_LATER).split()

RELEASED_PAGE_NAMES = sorted({name for page in _PAGES for name in (page, PurePosixPath(page).name)})
