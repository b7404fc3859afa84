"""The state of the coordinator in a key-value store, and the interface to that store.

kv, store_kv, etcd        the interface, and its implementations on this process's store and on etcd
keys, encoding            the keys of transactions, and their values
schema, checked_kv        the form of each record, and what is read instead of a damaged one
packing, packed_kv        a finished transaction as one compressed record, and the layer that hides this
format_record             whether the cluster has switched to that
records, call_log         reading and writing a transaction
removal, tombstones       replacing a finished transaction by a tombstone, and where that is kept
digests                   recognizing a retried request
queries, index_cursors    searches; `unfinished` caches one index for them
workflows, topics         what else is stored
registry                  service discovery for participants
"""
