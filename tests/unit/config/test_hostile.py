"""A text that is given to be checked, by a member or by whoever may look, takes no memory to speak of."""

import tracemalloc

import pytest

from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.system.text.files import KEY_DOTS_MAX, parse_toml
from tests import ROOT

SAMPLE = (ROOT / "etc" / "cluster.toml").read_text()


@pytest.mark.parametrize(
    "hostile",
    [
        "a" + ".a" * 5000 + " = 1",
        "[a" + " . 'a..b'" * 5000 + "]",
        "a" + '."\\" #"' * 5000 + " = 1",
        'x = {b = """\n# """, c' + ".a" * 5000 + " = 1}",
        'x = {b = ".", c' + ".a" * 5000 + ' = "."}',
    ],
)
def test_keys_of_thousands_of_parts_are_refused_unread(hostile, expect_message):
    """Reading these took memory by the square of their length."""
    tracemalloc.start()
    try:
        with pytest.raises(ConfigError) as refusal:
            parse_cluster(f"{hostile}\n{SAMPLE}", "c.toml")
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()
    (problem,) = refusal.value.problems
    expect_message(problem.reason, KEY_DOTS_MAX)


def test_a_line_of_dots_is_a_good_comment():
    parse_cluster(f"# {'.' * 300}\n{SAMPLE}", "c.toml")


def test_many_addresses_fit_into_a_comment_or_a_list():
    addresses = [f"192.0.2.{number}" for number in range(200)]
    assert parse_cluster(f"# relays: {' '.join(addresses)}\n{SAMPLE}", "c.toml") == parse_cluster(SAMPLE, "c.toml")
    assert parse_toml(f"relays = {addresses}") == {"relays": addresses}
