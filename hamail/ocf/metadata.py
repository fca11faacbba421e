"""The meta-data XML of an agent: valid against the OCF 1.1 RelaxNG schema and the older DTD alike."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hamail.ocf.agent import Action, Agent
    from hamail.ocf.parameters import Parameter

STANDARD = "1.1"


def render(agent: "Agent") -> str:
    lines = [
        '<?xml version="1.0"?>',
        '<!DOCTYPE resource-agent SYSTEM "ra-api-1.dtd">',
        f"<resource-agent name={_quoted(agent.name)} version={_quoted(agent.version)}>",
        f"<version>{STANDARD}</version>",
        f'<longdesc lang="en">{_escaped(agent.long)}</longdesc>',
        f'<shortdesc lang="en">{_escaped(agent.short)}</shortdesc>',
        "<parameters>",
        *(line for p in agent.parameters for line in _parameter(p)),
        "</parameters>",
        "<actions>",
        *(_action(name, a) for name, a in agent.advertised()),
        "</actions>",
        "</resource-agent>",
    ]
    return "\n".join(lines) + "\n"


def _parameter(parameter: "Parameter") -> list[str]:
    # `unique` is the 1.0 spelling; 1.1 readers accept it and 1.0 readers know nothing else
    default = "" if parameter.default is None else f" default={_quoted(parameter.default)}"
    long = parameter.long or parameter.short
    if parameter.choices:
        long += f" One of: {', '.join(parameter.choices)}."
    return [
        f"<parameter name={_quoted(parameter.name)} unique={_flag(parameter.unique)} "
        f"required={_flag(parameter.required)}>",
        f'<longdesc lang="en">{_escaped(long)}</longdesc>',
        f'<shortdesc lang="en">{_escaped(parameter.short)}</shortdesc>',
        f"<content type={_quoted(parameter.kind.value)}{default}/>",
        "</parameter>",
    ]


def _action(name: str, action: "Action") -> str:
    depth = "" if action.depth is None else f' depth="{action.depth}"'
    interval = "" if action.interval_s is None else f' interval="{action.interval_s}s"'
    return f'<action name={_quoted(name)}{depth} timeout="{action.timeout_s}s"{interval}/>'


def _flag(value: bool) -> str:
    return '"1"' if value else '"0"'


def _escaped(text: str) -> str:
    """Not by xml.sax.saxutils, which would load an HTTP client and a mail parser into every agent."""
    return text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")


def _quoted(text: str) -> str:
    return '"' + "".join(f"&#{ord(c)};" if c in '"\n\r\t' else c for c in _escaped(text)) + '"'
