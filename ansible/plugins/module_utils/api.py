# Copyright The meshd authors
# Apache License 2.0 (see LICENSE or https://www.apache.org/licenses/LICENSE-2.0)
"""A client for the meshd HTTP API that uses only the standard library.

A server is authenticated by its SPIFFE ID (/server/ID), verified against the roots of its
trust domain, rather than by its hostname. Verification completes before any part of a
request, including the token, is sent.
"""

from __future__ import annotations

import codecs
import http.client
import json
import os
import re
import socket
import ssl
import time
from base64 import b64decode
from typing import Any
from urllib.parse import quote

SERVER_DATA = "/var/lib/meshd/server"
ADMIN_SOCKET = SERVER_DATA + "/admin.sock"
DEFAULT_PORT = 7400

# How long one call of many resources may take: the servers may have to write all their data.
LONG_TIMEOUT = 120
MANY_RESOURCES = 20

# How long a server may take to accept a connection while others could be asked.
CONNECT_TIMEOUT = 2

# The time between two rounds through the servers while none can answer.
PAUSE = 0.5

# These codes say that nothing was done, so that another server can be asked.
NOT_DONE = ("unavailable", "unreachable", "disk_full")

# The headers that name a pipeline's actor and commit for the audit log, and the variables that set them, in order.
CLAIMS = {
    "Mesh-Actor": ("MESH_ACTOR", "GITHUB_ACTOR", "GITLAB_USER_LOGIN", "SUDO_USER"),
    "Mesh-Commit": ("MESH_COMMIT", "GITHUB_SHA", "CI_COMMIT_SHA"),
}

# The root of another CA has its trust domain in a line above it.
CERTIFICATE = re.compile(
    r"(?:Trust domain: (\S+)\s+)?(-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----)", re.DOTALL
)
SERVER_IDENTITY = re.compile(r"spiffe://([a-z0-9.-]+)/server/[^/]+")


class MeshError(Exception):
    """An API error. Its text contains the message, any field errors and the suggested next step."""

    def __init__(self, code: str, message: str, fields: list[dict[str, str]] | None = None, todo: str = "") -> None:
        lines = [message]
        for field in fields or []:
            name = field.get("field")
            lines.append("  " + (name + ": " if name else "") + field.get("problem", ""))
        if todo:
            lines.append("  → " + todo)
        super().__init__("\n".join(lines))
        self.code = code


class Connection(http.client.HTTPConnection):
    """A connection to one server, over TLS or its admin socket."""

    def __init__(self, address: str, roots: dict[str, ssl.SSLContext], timeout: float) -> None:
        self.path, self.roots = "", roots
        if address.startswith("unix://"):
            self.path = address[len("unix://") :]
            super().__init__("meshd", timeout=timeout)
        else:
            super().__init__(*host_port(address), timeout=timeout)

    def connect(self) -> None:
        if self.path:
            self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            self.sock.settimeout(self.timeout)
            self.sock.connect(self.path)
            return
        refused: ssl.SSLError | None = None
        for domain, context in self.roots.items():
            plain = socket.create_connection((self.host, self.port), self.timeout)
            try:
                secured = context.wrap_socket(plain, server_hostname=self.host)
            except ssl.SSLCertVerificationError as err:
                plain.close()
                refused = err
                continue
            except OSError:
                plain.close()
                raise
            try:
                check_server(secured.getpeercert() or {}, domain)
            except MeshError:
                secured.close()
                raise
            self.sock = secured
            return
        raise MeshError(
            "untrusted",
            f"cannot verify that {self.host}:{self.port} is a server in this mesh: {refused}",
            todo="check the address, and make sure that ca_cert contains the output of: meshctl ca roots",
        )


def check_server(certificate: dict[str, Any], domain: str) -> None:
    """Raise an error unless a verified certificate belongs to a server in the trust domain."""
    names = uris(certificate)
    match = SERVER_IDENTITY.fullmatch(names[0]) if len(names) == 1 else None
    if match is None or match.group(1) != domain:
        found = ", ".join(names) or "no identity"
        raise MeshError("untrusted", f"the remote host is not a server in {domain}: its certificate has {found}")


def uris(certificate: dict[str, Any]) -> list[str]:
    """Return the names in a certificate that identities have."""
    return [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]


def decode(data: bytes, errors: str = "strict") -> str:
    """Return the content of a text file, which is UTF-8 unless a byte order mark says that it is UTF-16."""
    codec = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    return data.decode(codec, errors).replace("\r\n", "\n")


def clean(value: str) -> str:
    """Return a value without a byte order mark and surrounding whitespace."""
    return value.lstrip("\ufeff").strip()


def read_credential(path: str) -> str:
    """Return the cleaned content of a file with a token or certificates."""
    with open(path, "rb") as file:
        data = file.read()
    text = decode(data, "surrogateescape")  # openssl pkcs12 writes the names above PEM blocks in Latin-1
    # Text in another encoding that was appended to UTF-16 decodes to unrelated characters, which would hide a block.
    if "\0" in text or text.count("-----BEGIN ") < data.replace(b"\0", b"").count(b"-----BEGIN "):
        raise ValueError(f"{path} is binary, mixes encodings, or is UTF-16 without a byte order mark: save it as UTF-8")
    return clean(text)


def getenv(name: str) -> str:
    """Return the cleaned value of an environment variable, or an empty string."""
    return clean(os.environ.get(name, ""))


def claims() -> dict[str, str]:
    """Return the headers for the audit log. An unusable value is skipped, so that it can't fail a task."""
    headers = {}
    for header, names in CLAIMS.items():
        value = next(filter(None, map(getenv, names)), "")
        if value and value.isprintable() and len(value.encode()) <= 128:
            headers[header] = value.encode().decode("latin-1")  # http.client sends headers as Latin-1

    return headers


def load_roots(path: str) -> dict[str, ssl.SSLContext]:
    """Return what verifies the servers of each trust domain in a PEM file.

    They are kept apart, as the CA of one domain must not vouch for the servers of another.
    """
    try:
        text = read_credential(path)
    except (OSError, ValueError) as err:
        raise MeshError("config", f"ca_cert: {err}") from err
    return parse_roots(text, path)


def parse_roots(text: str, path: str) -> dict[str, ssl.SSLContext]:
    """Do the work of load_roots. The path is for messages."""
    contexts: dict[str, ssl.SSLContext] = {}
    for stated, pem in CERTIFICATE.findall(text):
        one = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            one.load_verify_locations(cadata=pem)
        except (ssl.SSLError, TypeError) as err:  # TypeError: it is not ASCII
            raise MeshError("config", f"ca_cert {path}: {err}") from err
        names = ["spiffe://" + stated] if stated else uris(one.get_ca_certs()[0])
        if len(names) != 1:
            raise MeshError(
                "config",
                f"ca_cert {path} contains a certificate with no trust domain",
                todo="use the output of: meshctl ca roots",
            )
        domain = names[0][len("spiffe://") :]
        if domain not in contexts:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False  # check_server looks at the identity instead
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.set_alpn_protocols(["http/1.1"])
            contexts[domain] = context
        contexts[domain].load_verify_locations(cadata=pem)
    if not contexts:
        raise MeshError("config", f"ca_cert {path} has no certificates", todo="use the output of: meshctl ca roots")
    return contexts


def host_port(address: str) -> tuple[str, int]:
    """Take HOST, HOST:PORT or https://HOST:PORT apart."""
    rest = address[len("https://") :] if address.startswith("https://") else address
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.%]+)\]|([^\s:/?#@\[\]]+))(?::([0-9]{1,5}))?", rest)
    if match is None:
        if rest.count(":") > 1 and re.fullmatch(r"[0-9A-Fa-f:.]+", rest):
            return rest, DEFAULT_PORT  # IPv6 without brackets
        raise MeshError("config", f"invalid addr {address!r}: expected HOST:7400, https://HOST:7400 or unix:///PATH")
    return match.group(1) or match.group(2), int(match.group(3) or DEFAULT_PORT)


class Client:
    """An API client that sends each request to the first available server."""

    def __init__(self, addresses: list[str], token: str = "", ca_cert: str = "", timeout: int = 10) -> None:
        if "unix://" in addresses:
            raise MeshError("config", "addr 'unix://' has no socket path: expected unix:///PATH")
        self.addresses, self.token, self.timeout = list(addresses), token, timeout
        # A write got no answer and was repeated: the last answer may not tell what was changed.
        self.repeated = False
        self.roots: dict[str, ssl.SSLContext] = {}
        if not all(a.startswith("unix://") for a in addresses):
            if not ca_cert:
                raise MeshError(
                    "config",
                    "no CA certificate to verify the server with",
                    todo="set ca_cert or MESH_CACERT to a file with the output of: meshctl ca roots",
                )
            self.roots = load_roots(ca_cert)

    def call(
        self, method: str, path: str, body: Any = None, timeout: int = 0, repeat: bool = False, token: str = ""
    ) -> dict[str, Any]:
        """Call a route, and return its answer.

        Other servers are asked while one can't be reached or knows no leader, and all of them again until the timeout
        of the client. A write that got no answer is only repeated if repeat says that this is safe. The token is sent
        instead of the client's own.
        """
        data = None if body is None else json.dumps(body).encode()
        end = time.monotonic() + self.timeout
        asked = 0
        while True:
            try:
                return self._send(self.addresses[0], method, path, data, timeout or self.timeout, token or self.token)
            except MeshError as err:
                again = err.code in NOT_DONE or err.code == "outcome_unknown" and repeat
                if not again or time.monotonic() >= end:
                    raise
                self.repeated = self.repeated or err.code == "outcome_unknown"
            asked += 1
            self.addresses.append(self.addresses.pop(0))
            if asked % len(self.addresses) == 0:
                time.sleep(PAUSE)

    def knows(self, token: str) -> dict[str, Any]:
        """Return the token that has this secret, or nothing if there is none.

        An admin socket doesn't look at tokens, so its server is asked at its port.
        """
        api = self
        if self.addresses[0].startswith("unix://"):
            settings = self.call("GET", "/v1/debug/config")
            roots = "".join(
                f"Trust domain: {domain}\n{ssl.DER_cert_to_PEM_cert(b64decode(der))}"
                for domain, ders in self.call("GET", "/v1/ca/roots").items()
                for der in ders
            )
            address = f"{settings.get('bind') or '127.0.0.1'}:{settings.get('port') or DEFAULT_PORT}"
            api = Client([], timeout=self.timeout)
            api.addresses = [address]
            api.roots = parse_roots(roots, address)
        try:
            return dict(api.call("GET", "/v1/whoami", token=token)["token"])
        except MeshError as err:
            if err.code == "unauthorized":
                return {}
            raise

    def _send(
        self, address: str, method: str, path: str, data: bytes | None, timeout: float, token: str
    ) -> dict[str, Any]:
        headers = claims()
        if data is not None:
            headers["Content-Type"] = "application/json"
        if path in ("/v1/apply", "/v1/delete"):
            headers["Mesh-Effect"] = "skip"  # a dry run must not wait for hosts: the preview has its own time limit
        if token:
            headers["Authorization"] = "Bearer " + token
        connection = Connection(address, self.roots, timeout)
        try:
            try:
                if len(self.addresses) > 1:
                    connection.timeout = min(timeout, CONNECT_TIMEOUT)
                connection.connect()
                connection.sock.settimeout(timeout)
            except OSError as err:
                raise MeshError(
                    "unreachable",
                    f"cannot reach the server at {address}: {err}",
                    todo="check that the server is running and that addr (MESH_ADDR) is correct",
                ) from err
            try:
                connection.request(method, path, data, headers)
                response = connection.getresponse()
                return answer(response.status, response.read())
            except (OSError, http.client.HTTPException) as err:
                if method == "GET" and isinstance(err, socket.timeout):
                    raise MeshError(
                        "unavailable",
                        f"the query timed out: the server at {address} is connected, but did not respond in {timeout}s",
                        todo="rerun the task, or raise its timeout option",
                    ) from err
                code = "unreachable" if method == "GET" else "outcome_unknown"
                raise MeshError(
                    code, f"no response from the server at {address}: {err!r}", todo="it is safe to rerun the task"
                ) from err
        finally:
            connection.close()

    def get_all(self, path: str, **query: str | list[str]) -> list[dict[str, Any]]:
        """Return all items of a list, page by page."""
        items: list[dict[str, Any]] = []
        more = ""
        while True:
            page = self.call("GET", path + parameters(limit="500", **{"continue": more}, **query))
            items += page["items"]
            more = page.get("continue", "")
            if not more:
                return items


def answer(status: int, data: bytes) -> dict[str, Any]:
    """Return the body of a response, or raise the error that is in it."""
    try:
        body = json.loads(data)
    except ValueError:
        body = None
    if not isinstance(body, dict):
        body = {"items": body} if isinstance(body, list) else {}
    if 200 <= status < 300 and (body or data.strip() == b"{}"):  # the preview of a harmless change is empty
        return body
    error = body.get("error")
    if isinstance(error, dict) and error.get("code"):
        raise MeshError(error["code"], error.get("message", ""), error.get("fields"), error.get("next", ""))
    raise MeshError("internal", f"unexpected response (HTTP status {status}): check that addr is a meshd server")


def parameters(**query: str | list[str]) -> str:
    """Return the query of a URL. Empty values are left out."""
    pairs = []
    for name, value in query.items():
        for one in value if isinstance(value, list) else [value]:
            if one:
                pairs.append(name + "=" + quote(one, safe=""))
    return "?" + "&".join(pairs) if pairs else ""


def check_labels(labels: list[str]) -> None:
    """Reject an empty label selector, which would select every node."""
    if not all(labels):
        raise MeshError("invalid", "labels has an empty entry: expected NAME=VALUE or NAME")


def connect(options: dict[str, Any]) -> Client:
    """Return a client by the options of a module or plugin, then the environment, then the server on this machine."""
    addresses = [a.strip() for given in options.get("addr") or [] for a in given.split(",") if a.strip()]
    if not addresses:
        addresses = [a.strip() for a in getenv("MESH_ADDR").split(",") if a.strip()]
    timeout = options.get("timeout") or 10
    if not addresses:
        if not os.path.exists(ADMIN_SOCKET):
            if os.geteuid() == 0 and os.path.exists(SERVER_DATA):
                raise MeshError(
                    "unreachable",
                    f"the server on this host is not running: {ADMIN_SOCKET} does not exist",
                    todo="to find out why, run: systemctl status meshd-server",
                )
            raise MeshError(
                "config" if os.path.exists(SERVER_DATA) else "no_server",
                f"no server address is set, and {ADMIN_SOCKET} does not exist or is not accessible to this user",
                todo="set addr (MESH_ADDR), or run the task on a server with become",
            )
        return Client(["unix://" + ADMIN_SOCKET], timeout=timeout)
    if all(a.startswith("unix://") for a in addresses):
        return Client(addresses, timeout=timeout)
    return Client(addresses, find_token(options), options.get("ca_cert") or getenv("MESH_CACERT"), timeout)


def find_token(options: dict[str, Any]) -> str:
    """Return the token that the options name, or else the environment."""
    path = options.get("token_file")
    token = options.get("token") or ""
    if not token and not path:
        token, path = getenv("MESH_TOKEN"), getenv("MESH_TOKEN_FILE")
    if not token and path:
        try:
            token = read_credential(path)
        except (OSError, ValueError) as err:
            raise MeshError("config", f"token_file: {err}") from err
    token = clean(token)
    if re.search(r"[^!-~]", token):
        raise MeshError("config", "the token contains invalid characters: check token or token_file")
    return str(token)
