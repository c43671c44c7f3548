"""Certificates for streams."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from cache.cluster.config.checks import make_absolute
from cache.errors import require
from cache.values.options import read_fields


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsConfig:
    """Mutual TLS on streams: both ends present a certificate and verify the other's against `ca`.

    A node reads the PEM files when it starts, and raises `ConfigError` for a bad one. UDP packets are
    authenticated by `ClusterConfig.secret` but not encrypted; see docs/security.md.
    """

    certificate: str | Path
    """File with this member's certificate, followed by any intermediates. The member uses it as a server and
    as a client, so extended key usages, if present, must include both.
    """

    key: str | Path
    """File with the certificate's private key. It must be unencrypted, so that restarts need no password."""

    ca: str | Path
    """File with the cluster's certificate authorities. Any certificate that they issued is accepted, so use a
    dedicated authority. List several while you rotate it.
    """

    check_hostname: bool = False
    """Whether a certificate must also name the host that was called. Off by default: members are
    addressed by IP, which certificates seldom name, and are identified by the authority."""

    def __post_init__(self) -> None:
        read_fields(self, "tls.")
        for name in ("certificate", "key", "ca"):
            value = getattr(self, name)
            path = isinstance(value, (str, Path)) and str(value) not in ("", ".")
            require(path, f"tls.{name}", value, "must be the path of a PEM file")
        make_absolute(self, "certificate", "key", "ca")
        checked = self.check_hostname
        require(isinstance(checked, bool), "tls.check_hostname", checked, "must be True or False")
