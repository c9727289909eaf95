"""Defines the settings for TLS. `Config` inherits them, and checks them together with the others."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from raftkv.engine.config.values import Choice, Flag, Integer, Text, setting_field

_ANY_PORT = Integer(0, 65535)


def _text(help_text: str) -> Any:
    return setting_field("", Text(may_be_empty=True), help_text, is_runtime=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsSettings:
    """The settings for TLS. CONFIG uses the names of Redis for those that Redis has too."""

    tls_port: int = setting_field(0, _ANY_PORT, "port for clients with TLS; 0: none")
    tls_standalone_port: int = setting_field(0, _ANY_PORT, "as standalone_port, with TLS; 0: none")
    tls_sentinel_port: int = setting_field(0, _ANY_PORT, "as sentinel_port, with TLS; 0: none")
    announce_tls_port: int = setting_field(
        0,
        _ANY_PORT,
        "port that clients with TLS are redirected to; 0: tls_port",
        redis="cluster-announce-tls-port",
    )
    tls_cert_file: str = _text("certificate of this node in PEM format, followed by any intermediate ones")
    tls_key_file: str = _text("private key of tls_cert_file")
    tls_key_password_file: str = setting_field(
        "", Text(may_be_empty=True), "file whose first line is the password of encrypted private keys"
    )
    tls_ca_cert_file: str = _text("certificates of the CAs that sign the certificates of clients")
    tls_auth_clients: str = setting_field(
        "yes", Choice(("yes", "no", "optional")), "whether clients need a certificate", is_runtime=True
    )
    tls_auth_clients_user: str = setting_field(
        "off",
        Choice(("off", "CN")),
        "CN: a client is logged in as the user that the common name of its certificate names",
        is_runtime=True,
    )
    tls_protocols: str = setting_field(
        "TLSv1.2 TLSv1.3",
        Choice(("TLSv1.2 TLSv1.3", "TLSv1.2", "TLSv1.3")),
        "versions of TLS",
        is_runtime=True,
    )
    tls_ciphers: str = _text(
        "ciphers for TLS 1.2 in OpenSSL's notation; by default those with forward secrecy"
    )
    http_tls: bool = setting_field(False, Flag(), "http_port uses TLS, without certificates of clients")
    tls_cluster: str = setting_field(
        "no",
        Choice(("no", "allow", "yes")),
        "TLS between the nodes; allow: only with nodes that have it, while a cluster is being switched",
        is_runtime=True,
    )
    tls_cluster_cert_file: str = _text("certificate for the other nodes; by default tls_cert_file")
    tls_cluster_key_file: str = _text("private key of tls_cluster_cert_file")
    tls_cluster_ca_cert_file: str = _text(
        "CAs that sign the certificates of nodes; by default tls_ca_cert_file"
    )

    def needed_for_tls(self) -> Iterator[tuple[str, str]]:
        """Yield the key of each setting that must not be empty, and the reason."""
        if self.tls_port or self.tls_standalone_port:
            yield "tls_cert_file", "there is a port for TLS"
            if self.tls_auth_clients != "no":
                yield "tls_ca_cert_file", f"tls_auth_clients is {self.tls_auth_clients!r}"
        if self.http_tls:
            yield "tls_cert_file", "http_tls is on"
        if self.tls_cluster != "no":
            yield (
                "cluster_secret_file",
                "tls_cluster adds to the secret of the nodes, and does not replace it",
            )
            if not self.tls_cluster_cert_file:
                yield "tls_cert_file", "tls_cluster is on"
            if not self.tls_cluster_ca_cert_file:
                yield "tls_ca_cert_file", "tls_cluster is on"
        if self.tls_cert_file:
            yield "tls_key_file", "tls_cert_file is set"
        if self.tls_cluster_cert_file:
            yield "tls_cluster_key_file", "tls_cluster_cert_file is set"
