"""Parses an agent's meta-data for parameters and time limits. Unknown XML is ignored, but entities are refused.

The meta-data is the XML description of itself that an agent prints for the action `meta-data`.
"""

import re
from dataclasses import dataclass, field
from xml.parsers import expat

from hamail.ocf.codes import OWN_ACTION
from hamail.system.errors import HamailError

METADATA_BYTES_MAX = 512 << 10
DEFAULT_TIMEOUT_MS = 20_000
_UNITS_MS = {"": 1000, "s": 1000, "sec": 1000, "ms": 1, "msec": 1, "m": 60_000, "min": 60_000, "h": 3_600_000}


class BadMetadata(HamailError):
    """An agent's meta-data is too large, or is not valid."""

    pass


@dataclass(frozen=True, kw_only=True)
class Metadata:
    """The parameters, time limits and monitor intervals that an agent lists in its meta-data."""

    name: str
    parameters: dict[str, bool]  # Maps each parameter's name to whether it is required.
    timeouts_ms: dict[str, int]  # Maps each action to the time limit that the agent advertises.
    # Maps each monitor's check level (OCF depth) to its advertised interval.
    deep_intervals_ms: dict[int, int] = field(default_factory=dict)

    def timeout_ms(self, action: str) -> int:
        return self.timeouts_ms.get(action, DEFAULT_TIMEOUT_MS)

    def parameter_problem(self, given: dict[str, str]) -> str:
        """Return why the agent cannot be run with these parameters, or "" if it can."""
        unknown = sorted(given.keys() - self.parameters.keys())
        if unknown:
            known = ", ".join(sorted(self.parameters)) or "none"
            return f"{self.name} has no parameter {', '.join(unknown)}; it has {known}"
        missing = sorted(name for name, required in self.parameters.items() if required and name not in given)
        if missing:
            return f"{self.name} needs the parameter {', '.join(missing)}"
        return ""


@dataclass
class Listing:
    """What the meta-data of a resource agent or a fence agent lists."""

    name: str = ""
    parameters: dict[str, bool] = field(default_factory=dict)  # Maps each name to whether it is marked as required.
    defaults: dict[str, str] = field(default_factory=dict)  # Has only the parameters that have a default.
    flags: set[str] = field(default_factory=set)  # The parameters that are either true or false.
    timeouts_ms: dict[str, int] = field(default_factory=dict)  # Has every action.
    deep_intervals_ms: dict[int, int] = field(default_factory=dict)
    current_parameter: str = ""  # The parameter that the parser has seen last.


def read_listing(text: str) -> Listing:
    """Parse the meta-data of a resource agent or a fence agent. Raises BadMetadata."""
    if len(text) > METADATA_BYTES_MAX:
        raise BadMetadata(f"meta-data of more than {METADATA_BYTES_MAX} bytes")
    listing = Listing()
    parser = expat.ParserCreate()
    parser.SetParamEntityParsing(expat.XML_PARAM_ENTITY_PARSING_NEVER)
    parser.EntityDeclHandler = _refuse_entity
    parser.StartElementHandler = lambda tag, attributes: _handle_element(listing, tag, attributes)
    parser.ProcessingInstructionHandler = lambda target, text: _handle_instruction(listing, target, text)
    try:
        parser.Parse(text.strip(), True)
    except expat.ExpatError as error:
        raise BadMetadata(f"meta-data is not XML: {error}") from error
    return listing


def parse(text: str) -> Metadata:
    """Parse the meta-data of a resource agent. Raises BadMetadata."""
    listing = read_listing(text)
    if not listing.name:
        raise BadMetadata("meta-data has no <resource-agent name=...>")
    # Treat a required parameter as optional if it has a default.
    parameters = {name: required and name not in listing.defaults for name, required in listing.parameters.items()}
    return Metadata(
        name=listing.name,
        parameters=parameters,
        timeouts_ms=listing.timeouts_ms,
        deep_intervals_ms=listing.deep_intervals_ms,
    )


def parse_duration_ms(text: str) -> int | None:
    """Return a duration such as "20" (seconds), "20s", "1500ms" or "1min" in milliseconds, or None if it is invalid."""
    match = re.fullmatch(r"\s*(\d{1,9})(?:\.\d+)?\s*([a-z]*)\s*", text.lower())
    if match is None:
        return None
    amount, unit = match.groups()
    return int(amount) * _UNITS_MS[unit] if unit in _UNITS_MS else None


def _refuse_entity(*_declaration: object) -> None:
    raise BadMetadata("meta-data declares XML entities, which are not expanded here")


def _handle_instruction(listing: Listing, target: str, text: str) -> None:
    """Treat the processing instruction with which hamail's agents list an action of their own like an <action>."""
    if target == OWN_ACTION:
        name, _, timeout = text.partition(" ")
        _handle_element(listing, "action", {"name": name, "timeout": timeout})


def _handle_element(listing: Listing, tag: str, attributes: dict[str, str]) -> None:
    if tag == "resource-agent":
        listing.name = attributes.get("name", "")
    elif tag == "parameter" and attributes.get("name"):
        listing.current_parameter = attributes["name"]
        listing.parameters[listing.current_parameter] = attributes.get("required", "0").lower() in ("1", "true", "yes")
    elif tag == "content" and listing.current_parameter:
        if "default" in attributes:
            listing.defaults[listing.current_parameter] = attributes["default"]
        if attributes.get("type") == "boolean":
            listing.flags.add(listing.current_parameter)
    elif tag == "action" and attributes.get("name"):
        depth = attributes.get("depth", "")
        interval_ms = parse_duration_ms(attributes.get("interval", ""))
        level = int(depth) if re.fullmatch(r"[0-9]{1,9}", depth) else 0
        if attributes["name"] == "monitor" and level and interval_ms:
            listing.deep_intervals_ms[level] = interval_ms
        timeout_ms = parse_duration_ms(attributes.get("timeout", ""))
        if timeout_ms:
            # An action can be listed several times ("monitor" once per check level), so keep its longest time limit.
            name = attributes["name"]
            listing.timeouts_ms[name] = max(timeout_ms, listing.timeouts_ms.get(name, 0))
        else:
            listing.timeouts_ms.setdefault(attributes["name"], DEFAULT_TIMEOUT_MS)
