"""The codec for all values: payloads, answers, outbox messages, and the arguments and results of workflows.

It guarantees that a receiver never sees a wrong value. The wire format is plain JSON without type tags, so
annotations determine the target types. pydantic does the conversions, and is imported only for a value or
annotation that goes beyond JSON.

The sender enforces the guarantee by decoding what it encoded and comparing. Start with `codec.py`.
A value that only this library reads back, such as a step's result, also keeps its types: see `stored.py`.
"""

from .._protocol.stored_text import split_stored
from .adapters import has_model, is_converted
from .codec import UNKNOWN, from_json, from_json_strict, to_exact_json, to_json
from .errors import InvalidValue, NotStorable
from .messages import from_message, message_shape
from .parts import is_model
from .signatures import parameter_types, parameters_of, resolve_annotation, result_type, signature_of
from .stored import check_models, from_stored, to_stored, to_stored_input, to_stored_result

__all__ = [
    "UNKNOWN",
    "InvalidValue",
    "NotStorable",
    "check_models",
    "from_json",
    "from_json_strict",
    "from_message",
    "from_stored",
    "has_model",
    "is_converted",
    "is_model",
    "message_shape",
    "parameter_types",
    "parameters_of",
    "resolve_annotation",
    "result_type",
    "signature_of",
    "split_stored",
    "to_exact_json",
    "to_json",
    "to_stored",
    "to_stored_input",
    "to_stored_result",
]
