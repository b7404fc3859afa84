"""The exceptions of the codec."""


class NotStorable(TypeError, ValueError):
    """A value cannot be sent or stored: JSON would change it, or it is too large. A retry would not help."""


class InvalidValue(ValueError):
    """Received data is not JSON, or does not match the receiver's annotation. A retry would not help."""

    validator = ""
    """The name of the validator that has rejected it, if that is known."""
