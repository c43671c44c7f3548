"""Mutual TLS for streams: builds both contexts from files and counts failed handshakes.

Both ends verify each other's certificate against the cluster's authorities before any cluster data is read.
Only TLS 1.3 is allowed, because every peer runs this library. Sessions are never resumed, because resumption
skips the certificate.
"""

from __future__ import annotations

import logging
import ssl
import time
from pathlib import Path
from typing import Final

from cache.cluster.config import TlsConfig
from cache.errors import ConfigError
from cache.runtime.logs import GuardedLogger
from cache.runtime.metrics import MetricCounter

logger = GuardedLogger(__name__)

WARNING_INTERVAL: Final = 1.0
"""Minimum seconds between two warnings about failed handshakes. Others are logged at debug level."""

_NOT_DONE_YET: Final = (ssl.SSLWantReadError, ssl.SSLWantWriteError)


def client_context(config: TlsConfig) -> ssl.SSLContext:
    """Return a context for the streams that this process opens, or raise `ConfigError`."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, config)
    context.check_hostname = config.check_hostname
    return context


class TlsContexts:
    """The contexts of one transport: `server` for accepted streams, `client` for opened ones.

    Args:
        refused: counts the streams, of either direction, that failed in the TLS handshake.

    Raises:
        ConfigError: a file cannot be read or used; names the field.
    """

    def __init__(self, config: TlsConfig, refused: MetricCounter) -> None:
        self._refused = refused
        self._warned_at: float | None = None
        self.server = _context(ssl.PROTOCOL_TLS_SERVER, config)
        self.server.num_tickets = 0
        self.client = client_context(config)
        self.server.sslobject_class = self.client.sslobject_class = self._watching()

    def _watching(self) -> type[ssl.SSLObject]:
        """Return an `SSLObject` class that reports failed handshakes.

        The event loop does not report them for accepted streams, and this class is the ssl module's hook.
        """
        note = self._note

        class Watched(ssl.SSLObject):
            def do_handshake(self) -> None:
                try:
                    super().do_handshake()
                except _NOT_DONE_YET:
                    raise
                except ssl.SSLError as error:
                    note(error, accepted=self.server_side)
                    raise

        return Watched

    def _note(self, error: ssl.SSLError, *, accepted: bool) -> None:
        self._refused.add()
        now = time.monotonic()
        quiet = self._warned_at is not None and now - self._warned_at < WARNING_INTERVAL
        if not quiet:
            self._warned_at = now
        level = logging.DEBUG if quiet else logging.WARNING
        logger.log(level, "tls.refused accepted=%s reason=%s", accepted, error)


def _context(protocol: ssl._SSLMethod, config: TlsConfig) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # Must be off while `verify_mode` is set; `TlsContexts` decides.
    context.verify_mode = ssl.CERT_REQUIRED
    for field in ("ca", "certificate", "key"):
        _check_readable(config, field)
    _load_authorities(context, config, "ca")
    # A certificate that can be loaded as an authority is well-formed; what fails below is the key.
    _load_authorities(ssl.SSLContext(protocol), config, "certificate")
    try:
        # An empty password, so that an encrypted key fails instead of prompting at a terminal.
        context.load_cert_chain(config.certificate, config.key, password="")
    except (ssl.SSLError, ValueError) as error:
        rule = "is not the unencrypted PEM private key of tls.certificate"
        raise _bad(config, "key", f"{rule} ({error})") from error
    return context


def _check_readable(config: TlsConfig, field: str) -> None:
    try:
        with Path(getattr(config, field)).open("rb") as file:
            file.read(1)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise _bad(config, field, f"cannot be read: {reason}") from None


def _load_authorities(context: ssl.SSLContext, config: TlsConfig, field: str) -> None:
    try:
        context.load_verify_locations(cafile=getattr(config, field))
    except (ssl.SSLError, ValueError) as error:
        raise _bad(config, field, f"holds no PEM certificate ({error})") from error


def _bad(config: TlsConfig, field: str, rule: str) -> ConfigError:
    return ConfigError(f"tls.{field}={str(getattr(config, field))!r}: {rule}")
