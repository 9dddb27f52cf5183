"""The part of a home's configuration that says how members reach each other."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, model_validator

from collective.core.errors import CollectiveError
from collective.core.rate_schedule import parse_schedule
from collective.daemon.config_values import SizeBytes, parsed_by
from collective.net.endpoints import parse_endpoint
from collective.net.paths.choice import PathRules


class Section(BaseModel):
    """A part of a configuration file. Unknown keys are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True)


def _schedule(text: str) -> str:
    """The text as it is, once it is understood. Raises: Misconfigured."""
    parse_schedule(text)
    return text


class EndpointConfig(Section):
    """One address at which others reach this home. It may also be one text: `lan:192.168.1.10:8001`."""

    type: Literal["lan", "direct", "vpn"] = Field(
        description="`lan`: in the home's own network; `direct`: from the internet; `vpn`: through Tailscale, WireGuard"
        " and the like. They are tried in this order."
    )
    address: str = Field(description="HOST:PORT for calls (gRPC).")
    lane: str = Field(default="", description="HOST:PORT for data connections, if it is another one.")
    preference: int = Field(
        default=0, ge=-1000, le=1000, description="Of several addresses of one type the highest is tried first."
    )

    @model_validator(mode="before")
    @classmethod
    def _parse(cls, value: Any) -> Any:
        """All ways to write an endpoint go through the one parser."""
        text = value
        if isinstance(value, dict):
            parts = [value.get("type"), value.get("address"), value.get("lane", "")]
            if not all(isinstance(part, str) for part in parts):
                return value  # the fields say what is missing
            text = f"{parts[0]}:{parts[1]}{parts[2] and ','}{parts[2]}"
        if not isinstance(text, str):
            return value
        try:
            endpoint = parse_endpoint(text)
        except CollectiveError as error:
            raise ValueError(error.message) from error
        more = value if isinstance(value, dict) else {}
        return {**more, "type": endpoint.type, "address": endpoint.address, "lane": endpoint.data_address}


class NetworkSection(Section):
    """How other members reach this home."""

    endpoints: tuple[EndpointConfig, ...] | None = Field(
        default=None,
        description="The addresses that the other members are given. null: those that this machine has itself; an empty"
        " list: none.",
    )
    mdns: bool | None = Field(
        default=None,
        description="Announce this home on the local network, and look for members there. null: yes, unless the"
        " coordinator listens on loopback alone.",
    )
    open_ports: bool = Field(
        default=False,
        description="Have the router open the coordinator's ports while it runs, so that homes elsewhere can connect"
        " (PCP, NAT-PMP or UPnP). `--open-ports`",
    )
    forward_rate: SizeBytes = Field(
        default=5_000_000,
        description="How many bytes per second this home passes on between others that cannot connect to each other."
        " 0: none.",
    )
    bwlimit: Annotated[str, "rate or timetable", parsed_by(_schedule)] = Field(
        default="",
        description="How fast copies may leave this home, all together, such as `2M` (bytes per second), `20Mbit/s` or"
        " `08:00,512k 23:00,off`. Reading is not limited. `--bwlimit`",
    )
    prefer_local: bool = Field(
        default=True,
        description="Reach other members in their own network first, then over the internet, then through a VPN. false:"
        " by the preferences that they gave their addresses alone.",
    )
    fallback_enabled: bool = Field(
        default=True,
        description="When a member does not answer over the first kind of path, use the next. false: that member is"
        " unreachable then.",
    )

    def path_rules(self) -> PathRules:
        """What they mean for the choice of paths."""
        return PathRules(prefer_local=self.prefer_local, fallback=self.fallback_enabled)
