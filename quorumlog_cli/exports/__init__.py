"""The files of `quorumlog export`, and how `quorumlog import` checks them and writes their keys.

json_stream.py  reads JSON of any size, piece by piece
formats.py      writes an export; reads an export, or the output of etcdctl or Consul
spool.py        keeps the checked entries until they are written
leases.py       provides their leases
origin.py       decides whether a lease comes from this cluster
importer.py     writes them to the store
"""
