"""The codec for all values: payloads, answers, outbox messages, and the arguments and results of workflows.

Its rule: a receiver with the sender's annotations gets a value equal to the one sent, or one of the two
refuses it. The wire is plain JSON without type tags, so annotations say what to convert it to. pydantic does
the conversions, and is imported only for a value or an annotation that is more than JSON.

The sender enforces the rule by decoding what it has encoded, and comparing.

    codec.py       `to_json` and `from_json`
    adapters.py    decides which annotations need a conversion, and has pydantic build it
    equality.py    finds where a decoded value differs from the original
    signatures.py  reads the annotations of a function
"""

from .adapters import has_model, is_converted
from .codec import UNKNOWN, InvalidValue, NotStorable, from_json, from_json_strict, to_json
from .equality import is_model
from .signatures import parameter_types, result_type, signature_of

__all__ = [
    "UNKNOWN",
    "InvalidValue",
    "NotStorable",
    "from_json",
    "from_json_strict",
    "has_model",
    "is_converted",
    "is_model",
    "parameter_types",
    "result_type",
    "signature_of",
    "to_json",
]
