"""Parses google.rpc.Status details: ErrorInfo, RetryInfo and BadRequest.

The needed fields are declared here under a private proto package, so the client does not
depend on googleapis-common-protos and does not conflict with that library's message names.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Optional, Union

from google.protobuf import descriptor_pb2, message_factory
from google.protobuf.message import DecodeError

_ERROR_DOMAIN = "fanfare.dev"
_TRAILER = "grpc-status-details-bin"

_Field = descriptor_pb2.FieldDescriptorProto
_PACKAGE = "fanfare.status"

# Maps each message to its fields as (number, name, type, repeated).
_MESSAGES: dict[str, tuple[tuple[int, str, Any, bool], ...]] = {
    "Status": ((3, "details", "Detail", True),),
    "Detail": ((1, "type_url", _Field.TYPE_STRING, False), (2, "value", _Field.TYPE_BYTES, False)),
    "ErrorInfo": (
        (1, "reason", _Field.TYPE_STRING, False),
        (2, "domain", _Field.TYPE_STRING, False),
        (3, "metadata", "Entry", True),
    ),
    "Entry": ((1, "key", _Field.TYPE_STRING, False), (2, "value", _Field.TYPE_STRING, False)),
    "RetryInfo": ((1, "delay", "Delay", False),),
    "Delay": ((1, "seconds", _Field.TYPE_INT64, False), (2, "nanos", _Field.TYPE_INT32, False)),
    "BadRequest": ((1, "violations", "Violation", True),),
    "Violation": ((1, "field", _Field.TYPE_STRING, False),),
}


def _file_descriptor() -> descriptor_pb2.FileDescriptorProto:
    file = descriptor_pb2.FileDescriptorProto(name="fanfare/status.proto", package=_PACKAGE, syntax="proto3")
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for number, field, field_type, repeated in fields:
            descriptor = message.field.add(
                name=field, number=number, label=_Field.LABEL_REPEATED if repeated else _Field.LABEL_OPTIONAL
            )
            if isinstance(field_type, str):
                descriptor.type, descriptor.type_name = _Field.TYPE_MESSAGE, f".{_PACKAGE}.{field_type}"
            else:
                descriptor.type = field_type
    return file


_message_classes: Any = message_factory.GetMessages([_file_descriptor()])


@dataclass
class Details:
    """The status details that the client uses."""

    reason: str = ""
    field: str = ""
    position: str = ""
    retry_in: Optional[float] = None
    revoked: bool = False
    reissue_in: float = 0.0


def parse_details(metadata: Iterable[tuple[str, Union[str, bytes]]]) -> Details:
    """Extracts the details from a call's trailers, ignoring unknown or malformed details."""
    details = Details()
    for key, value in metadata:
        if key != _TRAILER or not isinstance(value, bytes):
            continue
        try:
            for detail in _parse("Status", value).details:
                _merge_detail(details, detail.type_url.rpartition("/")[2], detail.value)
        except DecodeError:
            continue
    return details


def _merge_detail(details: Details, name: str, value: bytes) -> None:
    if name == "google.rpc.ErrorInfo":
        info = _parse("ErrorInfo", value)
        if info.domain == _ERROR_DOMAIN:
            details.reason = info.reason
            metadata = {entry.key: entry.value for entry in info.metadata}
            details.position = metadata.get("head", metadata.get("position", ""))
            details.revoked = metadata.get("revoked") == "true"
            if (milliseconds := metadata.get("reissue_in_ms", "")).isdecimal():
                details.reissue_in = int(milliseconds) / 1000
    elif name == "google.rpc.RetryInfo":
        delay = _parse("RetryInfo", value).delay
        details.retry_in = max(0.0, delay.seconds + delay.nanos / 1e9)
    elif name == "google.rpc.BadRequest":
        for violation in _parse("BadRequest", value).violations[:1]:
            details.field = violation.field


def _parse(name: str, data: bytes) -> Any:
    return _message_classes[f"{_PACKAGE}.{name}"].FromString(data)
