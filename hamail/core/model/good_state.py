"""The last good state of a group: what its server did for the users while it was well (ADR 90).

A "place" is where users get something: a port, a page of a web site, or the submission of mail for one domain. A
"trait" is one thing that they get there, such as a login form or a DKIM signature. A trait of a place is a "feature".
"""

from enum import StrEnum
from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

from hamail.core.model.base import GroupName, NodeName

API_PATH = "good-state"  # The route in the control API.
FIRST_RELEASE = "0.6.0"  # An older node keeps no record, and must not be asked for one.
SURVEY_S = 100  # The time limit of a survey.
ANSWER_S = 3 * SURVEY_S  # The time limit of a request, which may have to wait for a regular survey.
OPEN = "open"  # The only trait of a port.
SIGNED_BY = "a DKIM signature of "  # The trait of a signed mail is this, followed by the signing domain.
DOMAIN_PATTERN = r"[a-z0-9][a-z0-9-]*(?:\.[a-z0-9][a-z0-9-]*)+"

# One of "port:443", "https://mail.example.org/roundcube/" and "mail:587:example.org".
Place: TypeAlias = str
MailPlace: TypeAlias = Annotated[str, Meta(pattern=rf"^mail:\d{{1,5}}:{DOMAIN_PATTERN}\Z", max_length=300)]


class PlaceKind(StrEnum):
    PORT = "port"
    SITE = "site"
    MAIL = "mail"


def port_place(number: int) -> Place:
    return f"port:{number}"


def mail_place(port: int, domain: str) -> Place:
    return f"mail:{port}:{domain}"


def kind_of(place: Place) -> PlaceKind:
    scheme = place.partition(":")[0]
    return PlaceKind.SITE if scheme.startswith("http") else PlaceKind(scheme)


def port_of(place: Place) -> int:
    """Return the port of a place that is no web site."""
    return int(place.split(":")[1])


def domain_of(place: Place) -> str:
    """Return the domain of a place for mail."""
    return place.rpartition(":")[2]


class Evidence(StrEnum):
    """How much it means if a sighting lacks a trait."""

    ANSWERED = "answered"  # The service has answered, so users get the same.
    SILENT = "silent"  # The service, or a filter behind it, was away. That also happens during a restart.
    UNTRIED = "untried"  # The test has not got far enough, which says nothing about what users get.


class Sighting(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one test has found at one place."""

    place: Place
    traits: tuple[str, ...] = ()
    problem: str = ""  # What went wrong, as the rest of a sentence about the place: "answers with the status 500".
    evidence: Evidence = Evidence.ANSWERED


class Feature(Struct, frozen=True, kw_only=True):
    place: Place
    trait: str
    since_ms: int  # When it was first seen.
    is_stable: bool = False  # Until it is stable, it may vanish without an alert.
    missing_ms: int = 0  # Since when it has been missing, or 0.
    is_lost: bool = False  # True if it has been missing for longer than an ordinary day explains.
    problem: str = ""  # That of the last sighting which lacked it.
    evidence: Evidence = Evidence.ANSWERED


class GoodState(Struct, frozen=True, kw_only=True):
    """The record of one group. Only the active node changes it, and every node keeps a copy."""

    group: GroupName
    revision: int = 0  # Each change raises it. Of two copies, the one with the longer history counts.
    node: NodeName = ""  # The node that has made the last change.
    features: tuple[Feature, ...] = ()
    ignored: tuple[Place, ...] = ()  # The places that an administrator does not want watched.

    def places(self, kind: PlaceKind) -> list[Place]:
        return list(dict.fromkeys(feature.place for feature in self.features if kind_of(feature.place) is kind))

    def lost(self, kind: PlaceKind) -> list[Feature]:
        return [feature for feature in self.features if feature.is_lost and kind_of(feature.place) is kind]

    def expected_of_spare(self) -> dict[Place, list[str]]:
        """Return the traits that a rehearsal must show. A new port is left out, because ports come and go."""
        expected: dict[Place, list[str]] = {}
        for feature in self.features:
            if feature.is_stable or kind_of(feature.place) is not PlaceKind.PORT:
                expected.setdefault(feature.place, []).append(feature.trait)
        return expected

    def missing(self) -> list[Feature]:
        """Return the features that are missing now, even if their alert is not due yet."""
        return [
            feature
            for feature in self.features
            if feature.is_lost or (feature.missing_ms and feature.evidence is not Evidence.UNTRIED)
        ]

    def missing_phrases(self) -> list[str]:
        return describe_missing(self.missing())


def describe_place(place: Place) -> str:
    kind = kind_of(place)
    if kind is PlaceKind.MAIL:
        return f"mail from {domain_of(place)} on port {port_of(place)}"
    return f"port {port_of(place)}" if kind is PlaceKind.PORT else place


def describe_lack(place: Place, traits: list[str], problem: str) -> str:
    """Return a sentence without its full stop, such as "https://example.org/ answers with the status 500"."""
    return f"{describe_place(place)} {problem or 'lacks ' + ' and '.join(traits)}"


def describe_missing(features: list[Feature]) -> list[str]:
    """Return one sentence for each place of these features."""
    by_place: dict[Place, list[Feature]] = {}
    for feature in features:
        by_place.setdefault(feature.place, []).append(feature)
    return [
        describe_lack(place, [feature.trait for feature in lacking], lacking[0].problem)
        for place, lacking in by_place.items()
    ]


class Signature(Struct, frozen=True, kw_only=True):
    """A DKIM signature of a test mail. It is enough to tell whether a published key is the one in use."""

    domain: str
    selector: str
    algorithm: str  # Such as "rsa-sha256".
    digest: str  # The hash of the signed headers, in Base64.
    value: str  # The signature itself, in Base64.


class SurveyOrder(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Asks root to submit a test mail at each of these places."""

    places: tuple[MailPlace, ...] = ()
    explore: bool = False  # If True, also find the server's domains and web sites, and try the new domains.


class Survey(Struct, frozen=True, kw_only=True):
    sightings: tuple[Sighting, ...]
    signatures: tuple[Signature, ...] = ()
    # The other fields are filled only by a survey that explores.
    domains: tuple[str, ...] = ()
    mail_places: tuple[Place, ...] = ()
    sites: tuple[Place, ...] = ()


class GoodStateRequest(Struct, frozen=True, kw_only=True):
    """Asks the active node to test all places now, and to make a change to the record."""

    group: GroupName
    change: Literal["", "accept", "ignore", "watch"] = ""
    place: Place = ""  # With "accept", it may be empty, which stands for all places.


class GoodStateAnswer(Struct, frozen=True, kw_only=True):
    record: GoodState
    accepted: tuple[str, ...] = ()  # What has been given up, in words.
    refusal: str = ""  # If it is set, nothing has changed.
