"""The protobuf messages of the gRPC network, read with the classes that protoc makes of raft.proto."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc_tools import protoc

from raftkv.engine.transport.frames import (
    HELLO,
    MESSAGES,
    PREAMBLE,
    REFUSAL,
    WELCOME,
    encode_frame,
    pack_length,
)
from raftkv.engine.transport.grpc_codec import Translator, describe
from raftkv.engine.transport.handshake import BULK, Endpoint, Hello, PeerRefusal
from raftkv.raft.codec import encode
from raftkv.raft.types import CLUSTER_VERSION, Entry, Message, ProtocolError
from tests.unit.engine.transport.loopback import CLUSTER, dialed, listened

#: The fields with the numbers 1, 2, 3 and so on. Released nodes rely on them: only add at the end of a line.
FROZEN = {
    "Envelope": "data batch batch_part last_batch_part",
    "Batch": "messages",
    "Message": "request_vote request_vote_reply append_entries append_entries_reply heartbeat heartbeat_reply"
    " timeout_now transfer_request forward read_index_request read_index_reply busy",
    "Entry": "term index kind payload",
    "RequestVote": "term sender to last_log_index last_log_term is_pre_vote is_transfer",
    "RequestVoteReply": "term sender to is_pre_vote is_granted",
    "AppendEntries": "term sender to prev_log_index prev_log_term leader_commit round entries"
    " prev_log_checksum",
    "AppendEntriesReply": "term sender to round is_success match_index conflict_index conflict_term clock_us"
    " election_timeout_ms clock_drift_percent",
    "Heartbeat": "term sender to leader_commit round term_start_index time_ms health",
    "HeartbeatReply": "term sender to round clock_us election_timeout_ms clock_drift_percent is_storing"
    " priority health",
    "TimeoutNow": "term sender to",
    "TransferRequest": "term sender to",
    "Forward": "term sender to incarnation number payload",
    "ReadIndexRequest": "term sender to context",
    "ReadIndexReply": "term sender to context read_index leader_commit time_ms",
    "Busy": "term sender to",
}
NODE = Endpoint(1, CLUSTER, bytes(8))


@pytest.fixture(scope="module")
def compiled(tmp_path_factory: pytest.TempPathFactory) -> descriptor_pb2.FileDescriptorProto:
    out: Path = tmp_path_factory.mktemp("protoc") / "raft.bin"
    assert protoc.main(["protoc", f"-I{files('raftkv.engine.transport')}", f"-o{out}", "raft.proto"]) == 0
    return descriptor_pb2.FileDescriptorSet.FromString(out.read_bytes()).file[0]


@pytest.fixture
def envelope_class(compiled: descriptor_pb2.FileDescriptorProto) -> Any:
    pool = descriptor_pool.DescriptorPool()
    pool.Add(compiled)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("raftkv.v1.Envelope"))


def after_handshake(handshake: bytes) -> Translator:
    """Return an end that has sent this handshake."""
    translator = Translator(frame_bytes_max=1000)
    assert (
        b"".join(data for envelope in translator.pack(handshake) for data in translator.unpack(envelope))
        == handshake
    )
    return translator


def test_the_proto_file_has_every_field_of_the_core(compiled: descriptor_pb2.FileDescriptorProto) -> None:
    """If this fails, add the new field or message to raft.proto."""
    for message in compiled.message_type:
        for field in message.field:
            field.ClearField("json_name")
    assert list(compiled.message_type) == list(describe().message_type)
    assert list(compiled.enum_type) == list(describe().enum_type)


def test_field_numbers_are_frozen(compiled: descriptor_pb2.FileDescriptorProto) -> None:
    numbers = {
        each.name: [(field.number, field.name) for field in each.field] for each in compiled.message_type
    }
    assert numbers == {name: list(enumerate(fields.split(), 1)) for name, fields in FROZEN.items()}


@pytest.mark.parametrize("kind", get_args(Message))
def test_every_message_travels_typed_and_arrives_as_it_was(kind: Any, envelope_class: Any) -> None:
    samples = {bool: True, bytes: b"payload", list[Entry]: [Entry(2**64 - 1, 9, CLUSTER_VERSION, b"entry")]}
    values = {
        name: samples.get(hint, pos) for pos, (name, hint) in enumerate(get_type_hints(kind).items(), 1)
    }
    encoded = encode(kind(**values))
    frame = encode_frame(MESSAGES, pack_length(len(encoded)) + encoded)
    (envelope,) = after_handshake(PREAMBLE + dialed(HELLO, Hello(BULK, NODE, 2))).pack(frame)
    ((_, sent),) = envelope_class.FromString(envelope).batch.messages[0].ListFields()
    assert sent.DESCRIPTOR.name == kind.__name__
    entries = [Entry(each.term, each.index, each.kind, each.payload) for each in getattr(sent, "entries", ())]
    assert {name: entries if name == "entries" else getattr(sent, name) for name in values} == values
    assert list(after_handshake(listened(WELCOME, NODE)).unpack(envelope)) == [frame]


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (None, "invalid envelope"),
        ({}, "with nothing in it"),
        ({"batch": {"messages": [{}]}}, "unknown kind"),
        ({"batch": {"messages": [{"heartbeat": {"sender": 2**32}}]}}, "invalid envelope"),
        ({"batch": {"messages": [{"forward": {"payload": bytes(1000)}}]}}, "longer than the maximum"),
        ({"batch_part": bytes(3 << 20)}, "longer than the maximum"),
    ],
)
def test_an_invalid_envelope_is_a_protocol_error(content: Any, reason: str, envelope_class: Any) -> None:
    envelope = b"\xff" if content is None else envelope_class(**content).SerializeToString()
    with pytest.raises(ProtocolError, match=reason):
        list(after_handshake(listened(WELCOME, NODE)).unpack(envelope))


def test_parts_from_a_stranger_are_not_stored(envelope_class: Any) -> None:
    envelope = envelope_class(batch_part=b"x").SerializeToString()
    for end in (Translator(1000), after_handshake(listened(REFUSAL, PeerRefusal("no")))):
        with pytest.raises(ProtocolError, match="unexpected envelope with batch_part"):
            list(end.unpack(envelope))
