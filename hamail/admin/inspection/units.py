"""Names the systemd units that run a resource."""

from hamail import registry
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.group_parts import has_own_mail_agent, mail_program_of, own_service_of
from hamail.services.postfix import facts as postfix_facts
from hamail.services.postfix import settings as postfix_settings


def resource_units(resource: ResourceSpec) -> list[str]:
    configured_unit = resource.parameters.get("unit", "")
    if configured_unit == "none":
        return []
    if configured_unit not in ("", "auto"):
        return [configured_unit if "." in configured_unit else f"{configured_unit}.service"]
    program = mail_program_of(resource)
    service = own_service_of(resource) or registry.MAIL_SERVERS.get(program)
    units = list(service.units) if service else []
    folder = resource.parameters.get("config_dir", "").rstrip("/")
    is_extra_postfix = program == "postfix" and folder not in ("", postfix_settings.CONFIG)
    if is_extra_postfix and has_own_mail_agent(resource):
        units += postfix_facts.unit_names(folder)
    return units
