"""Turns messages into frames and back.

A frame is one binary WebSocket message, which holds one tagged MessagePack map. Decoding raises
RemoteProtocolError unless the frame is a valid message for this kind of receiver. The receiver then
drops the connection that the frame came on, and keeps its other connections.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from everstep.core.messages import ToLighthouse, ToMember
from everstep.core.rendezvous.node_messages import FromNode, ToNode
from everstep.core.types import LocalProtocolError, RemoteProtocolError

# A member list of 10,000 groups takes about 1 MB.
FRAME_BYTES_MAX = 4 << 20
_REASON_CHARS_MAX = 200

_encoder = msgspec.msgpack.Encoder()
Frame = bytes | bytearray | str

LinkMessage = ToLighthouse | ToMember | FromNode | ToNode


def encode(message: LinkMessage) -> bytes:
    """Return the message's frame. Raises LocalProtocolError if it is too large, which is a bug."""
    try:
        frame = _encoder.encode(message)
    except UnicodeEncodeError:
        # A text in the message is not valid Unicode, such as an error that quotes a file name in
        # another encoding. Replace the bad characters, so that the message can still be sent.
        frame = _encoder.encode(_as_utf8(msgspec.to_builtins(message, builtin_types=(bytes,))))
    if len(frame) > FRAME_BYTES_MAX:
        raise LocalProtocolError(
            f"a {type(message).__name__} of {len(frame)} bytes exceeds {FRAME_BYTES_MAX}"
        )
    return frame


def _as_utf8(value: Any) -> Any:
    """Return a copy of the value with a "?" for each character that UTF-8 cannot encode."""
    if isinstance(value, dict):
        return {key: _as_utf8(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_as_utf8(item) for item in value]
    return value.encode(errors="replace").decode() if isinstance(value, str) else value


def decode[MessageT](
    decoder: msgspec.msgpack.Decoder[MessageT], frame: Frame, bytes_max: int = FRAME_BYTES_MAX
) -> MessageT:
    """Return the message in a frame. Raises RemoteProtocolError if the frame is illegal."""
    if isinstance(frame, str):
        raise RemoteProtocolError(f"a text frame of {len(frame)} characters; messages are binary")
    if len(frame) > bytes_max:
        raise RemoteProtocolError(f"a frame of {len(frame)} bytes exceeds {bytes_max}")
    try:
        return decoder.decode(frame)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        reason = str(error)[:_REASON_CHARS_MAX]
        raise RemoteProtocolError(
            f"an undecodable frame of {len(frame)} bytes: {reason}"
        ) from error


# Each direction has its own decoder. All of them raise RemoteProtocolError for an illegal frame.
decode_to_lighthouse: Callable[[Frame], ToLighthouse] = partial(
    decode, msgspec.msgpack.Decoder(ToLighthouse)
)
decode_to_member: Callable[[Frame], ToMember] = partial(decode, msgspec.msgpack.Decoder(ToMember))
decode_from_node: Callable[[Frame], FromNode] = partial(decode, msgspec.msgpack.Decoder(FromNode))
decode_to_node: Callable[[Frame], ToNode] = partial(decode, msgspec.msgpack.Decoder(ToNode))
