"""The handshake, stepped by hand: both roles, every mismatch, and each side's proof."""

from __future__ import annotations

from random import SystemRandom
from typing import Any

import msgspec
import pytest

from cache.cluster.net.greetings import Hello, NoPlace, Proof, Rejection, decode_greeting
from cache.cluster.net.handshake import (
    Handshake,
    HandshakeState,
    StreamSide,
    derive_key,
    new_hello,
)
from cache.cluster.net.messages import PROTOCOL_VERSION, Done, encode_message
from cache.cluster.net.system import system_environment
from cache.cluster.replication.call_messages import ReadValues
from cache.errors import RemoteProtocolError

KEY = derive_key("a common secret")


def _hello(number: int, **changes: Any) -> Hello:  # Any: field values
    fields: dict[str, Any] = {  # Any: as above
        "cluster_name": "cache",
        "partition_count": 1024,
        "member": f"m{number}#0",
        "address": f"127.0.0.1:{number}",
        "nonce": bytes([number]) * 16,
    }
    return new_hello(**{**fields, **changes})


def _pair(
    initiator: Hello | None = None,
    acceptor: Hello | None = None,
    keys: tuple[bytes | None, bytes | None] = (None, None),
) -> tuple[Handshake, Handshake]:
    return (
        Handshake(StreamSide.INITIATOR, initiator or _hello(1), keys[0]),
        Handshake(StreamSide.ACCEPTOR, acceptor or _hello(2), keys[1]),
    )


def _run(initiator: Handshake, acceptor: Handshake) -> list[bytes]:
    """Carry greetings to and fro until nobody sends; return all of them."""
    sides = {StreamSide.INITIATOR: initiator, StreamSide.ACCEPTOR: acceptor}
    carried: list[bytes] = []
    outgoing, receiver = initiator.start(), StreamSide.ACCEPTOR
    assert acceptor.start() == []
    while outgoing:
        carried += outgoing
        answers = [answer for body in outgoing for answer in sides[receiver].receive(body)]
        outgoing = answers
        receiver = StreamSide.INITIATOR if receiver is StreamSide.ACCEPTOR else StreamSide.ACCEPTOR
    return carried


@pytest.mark.parametrize("key", [None, KEY])
def test_both_sides_finish_and_know_each_other(key: bytes | None) -> None:
    """Hello, Hello, Proof, Proof: with a secret and without."""
    initiator, acceptor = _pair(keys=(key, key))

    carried = _run(initiator, acceptor)

    assert [type(decode_greeting(body)) for body in carried] == [Hello, Hello, Proof, Proof]
    assert initiator.state is acceptor.state is HandshakeState.DONE
    assert initiator.peer == _hello(2)
    assert acceptor.peer == _hello(1)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"cluster_name": "other"}, ("cluster name", "'other'", "'cache'")),
        ({"partition_count": 271}, ("partition count", "271", "1024")),
    ],
)
def test_mismatch_is_refused_with_both_values(
    changes: dict[str, Any], words: tuple[str, ...]
) -> None:
    """The operator of either side reads what differs."""
    initiator, acceptor = _pair(initiator=_hello(1, **changes))

    _run(initiator, acceptor)

    assert initiator.state is acceptor.state is HandshakeState.REJECTED
    assert (initiator.rejected_by_peer, acceptor.rejected_by_peer) == (True, False)
    assert initiator.reason == acceptor.reason
    assert all(word in acceptor.reason for word in words)


def test_other_protocol_version_is_refused() -> None:
    """The version is judged before anything else in the hello."""
    _, acceptor = _pair()
    hello = Hello(99, "other", 1, "x#0", "nonsense", b"")

    answers = acceptor.receive(encode_message(hello))

    refusal = decode_greeting(answers[0])
    assert isinstance(refusal, Rejection)
    assert f"protocol version differs: 99 there, {PROTOCOL_VERSION} at" in refusal.reason


def test_initiator_refuses_too() -> None:
    """An acceptor that does not check is checked by the initiator, and told why."""
    initiator, _ = _pair()

    answers = initiator.receive(encode_message(_hello(2, cluster_name="other")))

    assert isinstance(decode_greeting(answers[0]), Rejection)
    assert initiator.state is HandshakeState.REJECTED
    assert not initiator.rejected_by_peer


def test_client_needs_no_partition_count() -> None:
    """A new client has yet to learn the partition count."""
    initiator, acceptor = _pair(initiator=_hello(1, member="", partition_count=0))

    _run(initiator, acceptor)

    assert acceptor.state is initiator.state is HandshakeState.DONE
    assert acceptor.peer is not None
    assert acceptor.peer.partition_count == 0


@pytest.mark.parametrize(
    "keys", [(KEY, derive_key("another secret")), (KEY, None), (None, KEY)], ids=str
)
def test_other_secret_is_refused_by_the_acceptor(keys: tuple[bytes | None, bytes | None]) -> None:
    """The acceptor verifies before it proves anything itself."""
    initiator, acceptor = _pair(keys=keys)

    carried = _run(initiator, acceptor)

    assert isinstance(decode_greeting(carried[-1]), Rejection)
    assert len(carried) == 4
    assert "secret differs" in initiator.reason
    assert "secret" not in repr(carried[:3])


def test_a_peer_without_a_place_is_told_so_after_its_proof() -> None:
    """It may try again, which a refusal does not say; and a stranger learns nothing of free places."""
    initiator, acceptor = _pair(keys=(KEY, KEY))
    asked: list[Hello] = []
    acceptor.admit = lambda hello: asked.append(hello) or "2 clients are connected"  # type: ignore[func-returns-value]  # a list's append

    carried = _run(initiator, acceptor)

    assert [Hello, Hello, Proof, NoPlace] == [type(decode_greeting(body)) for body in carried]
    assert [_hello(1)] == asked
    assert initiator.state is acceptor.state is HandshakeState.REJECTED
    assert (True, "2 clients are connected") == (initiator.is_full, initiator.reason)


def test_initiator_verifies_the_acceptors_proof() -> None:
    """A stranger that accepts any proof cannot make one."""
    initiator, stranger = _pair(keys=(KEY, KEY))
    initiator.receive(stranger.receive(initiator.start()[0])[0])

    answers = initiator.receive(encode_message(Proof(b"\x00" * 32)))

    assert isinstance(decode_greeting(answers[0]), Rejection)
    assert initiator.state is HandshakeState.REJECTED


def test_proof_sent_back_to_its_author_is_refused() -> None:
    """The author's role is part of the proof, so an echo proves nothing."""
    initiator, stranger = _pair(keys=(KEY, None))
    proof = initiator.receive(stranger.receive(initiator.start()[0])[0])[0]

    initiator.receive(proof)

    assert initiator.state is HandshakeState.REJECTED


def test_proof_of_another_handshake_is_refused() -> None:
    """Each hello has a fresh nonce, so a recorded proof is worth nothing later."""
    initiator, acceptor = _pair(keys=(KEY, KEY))
    recorded = _run(initiator, acceptor)
    later = Handshake(StreamSide.ACCEPTOR, _hello(2, nonce=b"z" * 16), KEY)

    later.receive(recorded[0])
    later.receive(recorded[2])

    assert later.state is HandshakeState.REJECTED


@pytest.mark.parametrize("greeting", [Proof(b""), Done(), ReadValues([None])], ids=str)
def test_only_a_hello_comes_first(greeting: Proof | Done | ReadValues) -> None:
    """Anything else breaks the protocol."""
    _, acceptor = _pair()

    with pytest.raises(RemoteProtocolError):
        acceptor.receive(encode_message(greeting))


def test_second_hello_breaks_the_protocol() -> None:
    """A peer cannot replace the hello that its proof covers."""
    initiator, acceptor = _pair()
    acceptor.receive(initiator.start()[0])

    with pytest.raises(RemoteProtocolError, match="Hello"):
        acceptor.receive(initiator.start()[0])


def test_nothing_follows_the_end() -> None:
    """After DONE a greeting, even a refusal, breaks the protocol."""
    initiator, acceptor = _pair()
    _run(initiator, acceptor)

    with pytest.raises(RemoteProtocolError):
        acceptor.receive(encode_message(Rejection("late")))


@pytest.mark.parametrize(
    "changes", [{"nonce": b""}, {"nonce": b"x" * 17}, {"address": "nonsense"}], ids=str
)
def test_malformed_hello_breaks_the_protocol(changes: dict[str, Any]) -> None:  # Any: field values
    """A nonce has 16 bytes, and an address is host:port."""
    _, acceptor = _pair()

    with pytest.raises(RemoteProtocolError):
        acceptor.receive(encode_message(_hello(1, **changes)))


def test_long_name_is_cut_in_the_reason() -> None:
    """A refusal fits the frame limit of the handshake whatever the peer is called."""
    initiator, acceptor = _pair(initiator=_hello(1, cluster_name="\x00" * 3000))

    carried = _run(initiator, acceptor)

    assert len(carried[-1]) < 1000


def test_key_depends_on_the_secret() -> None:
    """No secret, no key."""
    assert derive_key(None) is None
    assert derive_key("a common secret") == KEY != derive_key("another secret")


def test_each_direction_of_each_stream_has_a_key_of_its_own() -> None:
    """Records cannot be reflected to their sender or replayed on another stream."""
    keys: list[bytes] = []
    for number in (1, 3):
        initiator, acceptor = _pair(_hello(number), keys=(KEY, KEY))
        assert initiator.stream_keys() is None
        _run(initiator, acceptor)
        own, peers = initiator.stream_keys() or (b"", b"")
        assert (peers, own) == acceptor.stream_keys()
        keys += [own, peers]

    assert len(set(keys)) == 4


def test_no_greeting_contains_a_key_of_the_stream() -> None:
    """Keys and proofs are hashes of the same bytes, and anybody on the way reads the proofs."""
    initiator, acceptor = _pair(keys=(KEY, KEY))

    carried = b"".join(_run(initiator, acceptor))

    assert [False, False] == [key in carried for key in initiator.stream_keys() or ()]


def test_nonces_of_real_handshakes_are_unpredictable() -> None:
    """Any caller can collect enough nonces to predict the next ones of an ordinary generator."""
    assert isinstance(system_environment().seed("rpc"), SystemRandom)


def test_a_peers_reason_is_escaped() -> None:
    hello = new_hello(cluster_name="c", partition_count=0, member="", address="", nonce=b"n" * 16)
    handshake = Handshake(StreamSide.INITIATOR, hello, None)

    handshake.receive(encode_message(Rejection("x\n\x1b[31m")))

    assert r"x\n\x1b[31m" == handshake.reason


VERSION_4_HELLO = [1, 4, "cache", 1024, "old#0", "127.0.0.1:9", b"n" * 16, "", "", "", 0]


@pytest.mark.parametrize("fields", [VERSION_4_HELLO, [1, 99, {"a later": "layout"}]])
def test_a_hello_of_another_version_is_refused_with_both_versions(fields) -> None:
    _, acceptor = _pair()

    (answer,) = acceptor.receive(msgspec.msgpack.encode(fields))

    assert f"version differs: {fields[1]} there, {PROTOCOL_VERSION} at" in acceptor.reason
    assert "same release" in acceptor.reason
    assert [3, acceptor.reason] == msgspec.msgpack.decode(answer)  # A `Rejection` of version 4.


def test_version_4_can_decode_our_hello_and_so_give_its_reason() -> None:
    initiator, _ = _pair()
    reason = f"protocol version differs: {PROTOCOL_VERSION} there, 4 at the rejecting member"

    fields = msgspec.msgpack.decode(*initiator.start())
    initiator.receive(msgspec.msgpack.encode([3, reason]))

    assert list(map(type, VERSION_4_HELLO)) == list(map(type, fields))
    assert reason == initiator.reason


def _shake(theirs: float, *ours: float, member: str = "m1#0") -> tuple[Handshake, Handshake]:
    """Run a handshake. The acceptor's clock shows `ours` at the hello and at the proof."""
    initiator = Handshake(StreamSide.INITIATOR, _hello(1, member=member), KEY, wall=lambda: theirs)
    acceptor = Handshake(StreamSide.ACCEPTOR, _hello(2), KEY, wall=iter(ours).__next__)
    _run(initiator, acceptor)
    return initiator, acceptor


@pytest.mark.parametrize(("theirs", "said"), [(1061, "61 s ahead of"), (700, "300 s behind")])
def test_a_member_whose_clock_is_over_a_minute_off_is_refused(theirs: float, said: str) -> None:
    for side in _shake(theirs, 1000, 1000):
        assert side.state is HandshakeState.REJECTED
        assert f"clock differs: {said}" in side.reason
        assert "NTP" in side.reason


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        pytest.param(1060, (1000, 1000), id="a minute ahead"),
        pytest.param(940, (1000, 1000), id="a minute behind"),
        pytest.param(1000, (1000, 5000), id="the proof waits"),
        pytest.param(5000, (1000, 5000), id="the hello waits"),
        pytest.param(1000, (5000, 1000), id="the acceptor's clock is corrected"),
    ],
)
def test_no_delay_makes_a_right_clock_look_wrong(theirs: float, ours) -> None:
    assert {HandshakeState.DONE} == {side.state for side in _shake(theirs, *ours)}


def test_the_clock_of_a_client_is_not_checked() -> None:
    assert {HandshakeState.DONE} == {side.state for side in _shake(0, 1000, 1000, member="")}
