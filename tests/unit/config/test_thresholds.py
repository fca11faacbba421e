"""`[thresholds]`, `[gateway]` and `give_up_after`."""

import re

import pytest

from hamail.config.change_list import diff
from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.thresholds import MEASURES, GatewaySpec, Limit, Threshold
from tests import ROOT
from tests.screens import mentions

SAMPLE = (ROOT / "etc/cluster.toml").read_text()
BASE = parse_cluster(SAMPLE, "f")


def spec(more: str = "", group: str = ""):
    return parse_cluster(SAMPLE.replace("[groups.mail]\n", f"[groups.mail]\n{group}\n") + more, "f")


def test_the_sample_shows_the_real_defaults():
    lines = re.findall(r"(?m)^# (\w+ = \{ warning.*)$", SAMPLE)
    assert spec("\n".join(["[thresholds]", *lines])).thresholds == {n: m.default for n, m in MEASURES.items()}


def test_what_is_left_out_keeps_its_default():
    found = spec(
        '[thresholds]\nstorage_free = { warning = "1.5 GB" }\nqueue_length.critical = "off"\ndrill_age = "off"'
    )
    assert found.thresholds == {
        "storage_free": Threshold(Limit("1.5 GB", 1.5e9), MEASURES["storage_free"].default.critical),
        "queue_length": Threshold(Limit("1000", 1000), None, 120_000),
        "drill_age": Threshold(),
    }
    assert spec('[gateway]\nping = "default"').gateway == GatewaySpec() and BASE.gateway is None


@pytest.mark.parametrize(
    ("text", "data"),
    [
        ('[thresholds]\nstorage_fre = "off"', ("'storage_free'",)),
        ('[thresholds]\nstorage_free = "10%"', ('"off"', 'warning = "10%')),
        ("[thresholds]\nstorage_free = { warning = 10 }", ()),
        ('[thresholds]\nstorage_free = { warning = "100%" }', ("100%",)),
        ('[thresholds]\nstorage_free = { warning = "2%" }', ("warning", "2%", "3%", "20GiB")),
        ("[thresholds]\nqueue_length = { warning = 20000 }", ("10000",)),
        ("[thresholds]\nqueue_length = { warning = -1 }", ()),
        ("[thresholds]\nqueue_length = { warning = true }", ()),
        ("[thresholds]\nqueue_length = { warn = 1 }", ("'warning'",)),
        ("[thresholds]\nqueue_age = { warning = 5 }", ("'5'",)),
        ("[gateway]", ("ping",)),
        ("[gateway]\nping = []", ("1", "8")),
        ('[gateway]\nping = "router.example.org"', ()),
        ('[gateway]\nping = ["127.0.0.1"]', ()),
        ('[gateway]\nping = ["10.0.0.100"]', ()),
        ('[gateway]\nping = ["10.0.0.11"]', ()),
        ('[gateway]\nping = ["fe80::1"]', ()),
        ('[gateway]\nping = "default"\nlost_after = "2s"', ("5s", "1h")),
    ],
)
def test_mistakes_are_named(text, data, expect_message):
    with pytest.raises(ConfigError) as caught:
        spec(text)
    (problem,) = caught.value.problems
    expect_message(f"{problem.place}: {problem.reason}", *data)


@pytest.mark.parametrize(
    ("more", "group", "named"),
    [
        ('[thresholds]\nstorage_free.warning = "20%"', "", ("thresholds.storage_free.warning", "100GiB", "20%")),
        ('[gateway]\nping = "default"', "", ("gateway.ping", "default")),
        ("", 'give_up_after = "1h"', ("groups.mail.give_up_after", "24h", "1h")),
        ("", 'give_up_after = "off"', ("groups.mail.give_up_after", "24h", "off")),
    ],
)
def test_a_change_is_shown(more, group, named, screen):
    [line] = diff(BASE, spec(more, group))
    assert mentions(line, *named)
    screen(line)
