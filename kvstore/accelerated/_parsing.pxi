# Included by _apply.pyx. Parses requests without creating protobuf objects.
#
# Each parser returns 0 unless it consumes its entire message and finds it valid. On success, protobuf would
# parse the same values, and kvstore.validation would accept them.

cdef enum:
    OPS_MAX = 64  # per branch; see kvstore.mvcc.txn.PUTS_AT_ONCE: larger txns are applied with pauses
    COMPARES_MAX = 64
    VARINT = 0  # protobuf wire types
    BYTES = 2

cdef enum:  # the fields of RequestOp and ResponseOp
    RANGE = 1
    PUT = 2
    DELETE = 3

cdef enum:  # the numeric fields of RangeRequest
    LIMIT = 3
    REVISION = 4
    SORT_ORDER = 5
    SORT_TARGET = 6
    SERIALIZABLE = 7
    KEYS_ONLY = 8
    COUNT_ONLY = 9
    MIN_MOD = 10
    MAX_MOD = 11
    MIN_CREATE = 12
    MAX_CREATE = 13

cdef enum:  # sort orders and sort targets
    UNSORTED = 0
    DESCEND = 2
    BY_KEY = 0
    BY_VERSION = 1
    BY_CREATE = 2
    BY_MOD = 3


cdef struct Text:
    const uint8_t* data
    Py_ssize_t size


cdef struct Field:
    uint64_t number
    int kind
    uint64_t value
    Text text


cdef struct Op:
    int kind
    Text key
    Text value  # a put's value, or a range's end
    int64_t lease
    bint wants_previous
    int64_t numbers[MAX_CREATE + 1]  # a range's numeric fields, by field number


cdef struct Compare:
    uint64_t result
    uint64_t target
    Text key
    uint64_t operand_number
    int64_t number
    Text value


cdef struct Branch:
    int count
    Op ops[OPS_MAX]


cdef struct Txn:
    int compare_count
    Compare compares[COMPARES_MAX]
    Branch success
    Branch failure


cdef int _varint(Text* rest, uint64_t* value) noexcept:
    """Consume a varint from the start of `rest`. Return 0 if there is none."""
    cdef int shift = 0
    cdef uint8_t byte
    value[0] = 0
    while rest.size and shift < 64:
        byte = rest.data[0]
        rest.data += 1
        rest.size -= 1
        if shift == 63 and byte > 1:
            return 0
        value[0] |= <uint64_t>(byte & 127) << shift
        if byte < 128:
            return 1
        shift += 7
    return 0


cdef int _field(Text* rest, Field* field) noexcept:
    """Consume a field from the start of `rest`. Return 0 if it is invalid or has an unsupported wire type."""
    cdef uint64_t tag, size
    if not _varint(rest, &tag) or tag > 0xFFFFFFFF:
        return 0
    field.number, field.kind = tag >> 3, tag & 7
    if field.kind == VARINT:
        return _varint(rest, &field.value)
    if field.kind != BYTES or not _varint(rest, &size) or size > <uint64_t>rest.size:
        return 0
    field.text.data, field.text.size = rest.data, <Py_ssize_t>size
    rest.data += size
    rest.size -= <Py_ssize_t>size
    return 1


cdef int _read_request(int kind, Text rest, Op* op) noexcept:
    """Parse a put without `ignore_value` or `ignore_lease`, a single-key delete, or a range at the current
    revision that is not sorted by value."""
    cdef Field field
    memset(op, 0, sizeof(Op))
    op.kind = kind
    while rest.size:
        if not _field(&rest, &field):
            return 0
        if field.kind == BYTES:
            if field.number == 1:
                op.key = field.text
            elif field.number == 2 and (kind != DELETE or not field.text.size):
                op.value = field.text
            else:
                return 0
        elif kind == RANGE and LIMIT <= field.number <= MAX_CREATE:
            op.numbers[field.number] = <int64_t>field.value
        elif kind == PUT and field.number == 3:
            op.lease = <int64_t>field.value
        elif kind != RANGE and field.number == (4 if kind == PUT else 3):
            op.wants_previous = field.value != 0
        else:
            return 0
    return (op.key.size > 0 and not op.numbers[REVISION]
            and 0 <= op.numbers[SORT_ORDER] <= DESCEND and 0 <= op.numbers[SORT_TARGET] <= BY_MOD)


cdef int _add_op(Text rest, Branch* branch) noexcept:
    """Parse a RequestOp. It must not change a key that its branch already changes."""
    cdef Field field
    cdef Op* op = branch.ops + branch.count
    cdef int i
    if branch.count == OPS_MAX or not _field(&rest, &field) or rest.size or field.kind != BYTES:
        return 0
    if not RANGE <= field.number <= DELETE or not _read_request(<int>field.number, field.text, op):
        return 0
    if op.kind != RANGE:
        for i in range(branch.count):
            if branch.ops[i].kind != RANGE and branch.ops[i].key.size == op.key.size and _begins_with(
                branch.ops[i].key, op.key
            ):
                return 0
    branch.count += 1
    return 1


cdef int _read_compare(Text rest, Compare* compare) noexcept:
    """Parse a single-key Compare that has no repeated or unknown fields."""
    cdef Field field
    cdef uint32_t seen = 0
    memset(compare, 0, sizeof(Compare))
    while rest.size:
        if not _field(&rest, &field) or not 1 <= field.number <= 8 or seen & (1 << field.number):
            return 0
        seen |= 1 << field.number
        if field.number == 3 or field.number == 7:
            if field.kind != BYTES:
                return 0
        elif field.kind != VARINT:
            return 0
        if field.number == 1:
            compare.result = field.value
        elif field.number == 2:
            compare.target = field.value
        elif field.number == 3:
            compare.key = field.text
        elif compare.operand_number:
            return 0
        else:
            compare.operand_number = field.number
            compare.number = <int64_t>field.value
            compare.value = field.text
    return compare.key.size > 0 and compare.result <= 3 and compare.target <= 4


cdef int _read_txn(Text rest, Txn* txn) noexcept:
    """Parse a TxnRequest without nested txns."""
    cdef Field field
    txn.compare_count = txn.success.count = txn.failure.count = 0
    while rest.size > 0:
        if not _field(&rest, &field) or field.kind != BYTES:
            return 0
        if field.number == 1 and txn.compare_count < COMPARES_MAX:
            if not _read_compare(field.text, &txn.compares[txn.compare_count]):
                return 0
            txn.compare_count += 1
        elif not 2 <= field.number <= 3:
            return 0
        elif not _add_op(field.text, &txn.success if field.number == 2 else &txn.failure):
            return 0
    return 1


cdef inline bint _is_plain_op(Op* op) noexcept:
    return op.kind != RANGE and not op.lease and not op.wants_previous


cdef bint _is_plain(Txn* txn) noexcept:
    """See kvstore.mvcc.txn.is_plain."""
    cdef int i
    for i in range(txn.success.count):
        if not _is_plain_op(&txn.success.ops[i]):
            return False
    return not txn.failure.count


cdef inline bint _begins_with(Text text, Text prefix) noexcept:
    return text.size >= prefix.size and not memcmp(text.data, prefix.data, prefix.size)


cdef inline Text _text(bytes data, Py_ssize_t skipped=0) noexcept:
    return Text(<const uint8_t*>PyBytes_AS_STRING(data) + skipped, PyBytes_GET_SIZE(data) - skipped)
