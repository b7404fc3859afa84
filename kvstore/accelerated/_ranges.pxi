# Included by _apply.pyx. Serves small ranges from the key index, as kvstore.mvcc.ranges does from a scan.

cdef enum:
    CANDIDATES_MAX = 1024  # keys whose headers one range examines
    ITEMS_MAX = 128  # keys that one range returns
    PENDING_MAX = 256  # unwritten records that a read searches; with more, the general path writes them first


cdef bytes _range(Group group, Op* op):
    """Return a RangeResponse without its header; None if the range is too large, or there is no index."""
    cdef int64_t* asked = op.numbers
    cdef Py_ssize_t limit = min(max(asked[LIMIT], 0), <int64_t>CANDIDATES_MAX + 1)
    cdef bint has_filter = asked[MIN_MOD] or asked[MAX_MOD] or asked[MIN_CREATE] or asked[MAX_CREATE]
    cdef bint is_in_key_order = asked[SORT_ORDER] != DESCEND and asked[SORT_TARGET] == BY_KEY
    cdef bint is_cut_first = limit and (asked[SORT_ORDER] == UNSORTED or is_in_key_order) and not has_filter
    cdef Py_ssize_t count = 0
    cdef bytes record, stored
    cdef list records = _find(
        group, op, 0 if asked[COUNT_ONLY] else limit + 1 if is_cut_first else CANDIDATES_MAX + 1, &count)
    if records is None:
        return None
    if has_filter:
        records = [record for record in records if _passes(asked, group.head(record))]
    if asked[SORT_TARGET] != BY_KEY and len(records) > 1:
        records = _sorted(group, records, asked)
    elif asked[SORT_ORDER] == DESCEND:
        records.reverse()
    cdef bint more = 0 < limit < len(records)
    if more:
        del records[limit:]
    if len(records) > ITEMS_MAX:
        return None
    cdef list fields = []
    for record in records:
        stored = group.head(record)[:HEADER_BYTES] if asked[KEYS_ONLY] else group.get(record)
        if not group.charge(len(record) + len(stored)):
            return None
        fields.append(_key_value_field(2, _text(record, 1), _text(stored)))
    if more:
        fields.append(_number_field(3, True))
    fields.append(_number_field(4, count))
    return b"".join(fields)


cdef list _find(Group group, Op* op, Py_ssize_t wanted, Py_ssize_t* count):
    """Return the first `wanted` live `c` records of a range, and set `count` to the total number."""
    cdef bytes record, start = _latest(op.key)
    if not op.value.size:
        count[0] = group.head(start) is not None
        return [start] if count[0] and wanted else []
    if not group.has_index:
        return None
    cdef bytes stop = b"d" if op.value.size == 1 and not op.value.data[0] else _latest(op.value)
    cdef dict changed = {
        record: <object>group._changed(record) for record in group.changed_keys() if _is_between(start, record, stop)}
    if len(changed) > CANDIDATES_MAX:
        return None
    count[0] = group.known_keys.count(start, stop)
    for record, stored in changed.items():
        count[0] += (stored is not None) - (group.known_keys.head(record) is not None)
    if min(wanted, count[0]) > CANDIDATES_MAX:
        return None
    cdef list records = group.known_keys.records(start, stop, wanted + len(changed)) if wanted else []
    if changed and wanted:
        records = [record for record in records if record not in changed]
        records += [record for record, stored in changed.items() if stored is not None]
        records.sort()
        del records[wanted:]
    return records


cdef inline bint _is_between(bytes start, bytes record, bytes stop) noexcept:
    return not _is_before(record, start) and _is_before(record, stop)


cdef inline bint _is_before(bytes left, bytes right) noexcept:
    cdef Py_ssize_t left_size = PyBytes_GET_SIZE(left), right_size = PyBytes_GET_SIZE(right)
    cdef int order = memcmp(PyBytes_AS_STRING(left), PyBytes_AS_STRING(right), min(left_size, right_size))
    return order < 0 if order else left_size < right_size


cdef bint _passes(int64_t* asked, bytes head) noexcept:
    """Whether a key passes a range's revision filters. A bound of 0 means unbounded."""
    cdef int64_t create = _header_number(head, CREATE_AT), mod = _header_number(head, MOD_AT)
    return (asked[MIN_MOD] <= mod and (not asked[MAX_MOD] or mod <= asked[MAX_MOD])
            and asked[MIN_CREATE] <= create and (not asked[MAX_CREATE] or create <= asked[MAX_CREATE]))


cdef list _sorted(Group group, list records, int64_t* asked):
    """Sort by a numeric header field. Ties stay in key order."""
    cdef int at = VERSION_AT if asked[SORT_TARGET] == BY_VERSION else (
        CREATE_AT if asked[SORT_TARGET] == BY_CREATE else MOD_AT)
    cdef int sign = -1 if asked[SORT_ORDER] == DESCEND else 1
    cdef list ranked = [(sign * _header_number(group.head(record), at), record) for record in records]
    ranked.sort()
    return [record for _, record in ranked]
