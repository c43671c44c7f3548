"""The sample from which hot keys are found."""

from itertools import compress, cycle, islice

import pytest

from cache.store.hot_keys import KEY_BYTES_MAX, KEYS_KEPT, SAMPLE_EVERY, ReadSample
from cache.values.codec import encode_key


def sampled(keys):
    sample = ReadSample()
    for key in compress(keys, sample.turns):
        sample.add("shop", key)
    return sample.take()


def test_a_hot_key_stands_out_among_any_number_of_others():
    found = sampled("hot" if number % 10 == 0 else number for number in range(200_000))

    assert KEYS_KEPT == len(found)
    assert 20_000 == pytest.approx(found["shop", encode_key("hot")] * SAMPLE_EVERY, rel=0.2)


def test_a_loop_as_long_as_the_interval_makes_no_key_hot():
    found = sampled(islice(cycle(range(SAMPLE_EVERY)), 1000 * SAMPLE_EVERY))

    assert max(found.values()) < 100


def test_a_long_key_is_not_tracked():
    assert {} == sampled(["x" * 2 * KEY_BYTES_MAX] * 100)
