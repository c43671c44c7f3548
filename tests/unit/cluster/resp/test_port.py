"""An occupied RESP port causes a warning unless a sibling worker holds it."""

from __future__ import annotations

import errno
from typing import Any

import msgpack
import pytest

from cache.cluster.client.messages import Inspected
from cache.cluster.ids import Address, MemberId
from cache.cluster.membership.members import Member
from cache.cluster.resp.port import GAUGE, SharedPort
from cache.errors import ConfigError, OperationTimeoutError

SIBLINGS = [Member(id=MemberId(f"{name}#1"), address=Address(f"{name}:1")) for name in "ab"]


class Siblings:
    """Answers for other members; `ports` has those on which they serve Redis clients, None for silence."""

    def __init__(self, **ports: int | None) -> None:
        self.ports = ports
        self.asked: list[str] = []

    async def call(self, address: Address, message: object, timeout: float) -> Inspected:
        name = address[0]
        self.asked.append(name)
        port = self.ports[name]
        if port is None:
            raise OperationTimeoutError("no answer")
        return Inspected(msgpack.packb({GAUGE: port}))


def port_among(siblings: Siblings, check_interval: float = 0.0) -> SharedPort:
    async def start(bind: Address) -> Address:
        raise OSError(errno.EADDRINUSE, "taken")

    rpc: Any = siblings  # Any: all that is used of an endpoint
    return SharedPort(Address("127.0.0.1:6379"), start, lambda: SIBLINGS, rpc, check_interval)


async def test_a_port_that_no_member_has_is_a_strangers() -> None:
    """The message says which port, who waits, and what to do."""
    port = port_among(Siblings(a=0, b=6380))

    with pytest.raises(
        ConfigError, match=r"127\.0\.0\.1:6379.*another program.*choose another port"
    ):
        await port.open()


@pytest.mark.parametrize("theirs", [6379, None], ids=["has it", "is silent"])
async def test_a_port_that_a_member_may_have_is_waited_for(theirs: int | None) -> None:
    """One that was found is asked first from then on."""
    siblings = Siblings(a=0, b=theirs)
    port = port_among(siblings)

    for _ in range(2):
        with pytest.raises(OSError, match="taken"):
            await port.open()

    assert siblings.asked == (["a", "b", "b"] if theirs else ["a", "b"] * 2)


async def test_nobody_is_asked_for_a_moment() -> None:
    """A worker that ends gives the port back a little later."""
    siblings = Siblings(a=0, b=0)

    with pytest.raises(OSError, match="taken"):
        await port_among(siblings, check_interval=60.0).open()

    assert [] == siblings.asked
