"""The command `zoray keygen`."""

from __future__ import annotations

import shlex
from typing import Annotated

import typer

from zoray.errors import ConfigError


def keygen(
    place: Annotated[str, typer.Argument(help="A new folder, or a prefix in a bucket.")],
    site: Annotated[
        list[str] | None, typer.Option(help="The only site that may use the key. Repeat it to make a key for each.")
    ] = None,
    epsilon: Annotated[float | None, typer.Option(help="The largest budget that a run file may ask for.")] = None,
    delta: Annotated[float | None, typer.Option(help="The largest delta. Default with --epsilon: 1e-5.")] = None,
) -> None:
    """Make the secret key of a private run. Its folder also counts the budget that is spent."""
    from zoray._core.privacy.key import make_key

    sites = list(dict.fromkeys(site or ()))
    _check_sites(sites)
    override = shlex.quote(f"privacy.key={make_key(place, sites, *_limits(epsilon, delta))}")
    print(f"Keep it as secret as the data, and never copy it. Train with {override}")


def _check_sites(sites: list[str]) -> None:
    from zoray._core.schema.sites import NAME_ADVICE, is_site_name

    for name in sites:
        if not is_site_name(name):
            raise ConfigError(f"{name!r} cannot be the name of a site.", where="--site", advice=NAME_ADVICE)


def _limits(epsilon: float | None, delta: float | None) -> tuple[float | None, float | None]:
    """Check the limits as a run file's values. A limit of epsilon means nothing without one of delta."""
    from pydantic import ValidationError

    from zoray._core.schema.privacy import PrivacyConfig

    given = {name: value for name, value in (("epsilon", epsilon), ("delta", delta)) if value is not None}
    try:
        privacy = PrivacyConfig.model_validate({"epsilon": 1.0} | given)
    except ValidationError as error:
        fault = error.errors()[0]
        name = fault["loc"][0]
        what = f"No run can have {name} {fault['input']:g}."
        raise ConfigError(what, where=f"--{name}", advice=f"{fault['msg']}.") from None
    return epsilon, privacy.delta if given else None
