"""Print keys, and good and bad tokens, that PyJWT makes."""

import hmac
import json
import sys
import time
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

ISSUER = sys.argv[1]
NOW = int(time.time())
KEYS: dict[str, Any] = {
    **dict.fromkeys(["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"], rsa.generate_private_key(65537, 2048)),
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "ES384": ec.generate_private_key(ec.SECP384R1()),
    "ES512": ec.generate_private_key(ec.SECP521R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
}
STRANGER: dict[str, Any] = {"ES256": ec.generate_private_key(ec.SECP256R1())}


def public(alg: str, keys: dict[str, Any]) -> dict[str, str]:
    """Return a key as its issuer publishes it. Its ID is its algorithm."""
    text = jwt.algorithms.get_default_algorithms()[alg].to_jwk(keys[alg].public_key())
    return {**json.loads(text), "kid": alg, "alg": alg}


def token(alg: str = "ES256", head: dict[str, Any] | None = None, by: dict[str, Any] = KEYS, **more: object) -> str:
    """Return a good token, but for what is given."""
    claims = {"iss": ISSUER, "aud": ["api"], "exp": NOW + 3600, "realm": {"roles": ["dev", "ops"]}, **more}
    given = {name: value for name, value in claims.items() if value is not None}
    return str(jwt.encode(given, by.get(alg), alg, {"kid": alg, **(head or {})}))


def confused(kid: str, secret: bytes) -> str:
    """Return a token whose secret everybody knows. PyJWT refuses to sign with such ones."""
    signed = token("HS256", {"kid": kid}, {"HS256": "x" * 32}).rpartition(".")[0]
    return f"{signed}.{jwt.utils.base64url_encode(hmac.digest(secret, signed.encode(), 'sha256')).decode()}"


PEM = KEYS["RS256"].public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
UNSIGNED = token(sub="root").rpartition(".")[0]
BAD = {
    "none": token("none", {"kid": "ES256"}),
    "HS256 with the public key": confused("RS256", PEM),
    "another algorithm than the key's": token("PS256", {"kid": "RS256"}),
    "wrong aud": token(aud="api2"),
    "no aud": token(aud=None),
    "wrong iss": token(iss=ISSUER + "/"),
    "no iss": token(iss=None),
    "expired": token(exp=NOW - 120),
    "no exp": token(exp=None),
    "not valid yet": token(nbf=NOW + 1800),
    "kid is a path, the secret empty": confused("../../empty", b""),
    "kid with quotes and a line break": token(head={"kid": '\' OR "1"\r\nx: y'}),
    "kid with NUL": token(head={"kid": "ES256\0"}),
    "kid of another key": token(head={"kid": "ES384"}),
    "empty kid, a stranger's key": token(head={"kid": ""}, by=STRANGER),
    "brings its own key": token(head={"jwk": public("ES256", STRANGER)}, by=STRANGER),
    "points to its own key": token(head={"kid": "x", "jku": ISSUER + "/jku", "x5u": ISSUER + "/x5u"}, by=STRANGER),
    "unknown crit": token(head={"crit": ["x"], "x": 1}),
    "changed claims": UNSIGNED + "." + token().rpartition(".")[2],
    "no signature": UNSIGNED + ".",
    "a signature of zeros": UNSIGNED + "." + "A" * 86,
    "two in one header": token() + ", Bearer " + token(),
}
TOKENS = {"200": {alg: token(alg) for alg in KEYS}, "401": BAD, "403": {"no role": token(realm={"roles": ["devops"]})}}
json.dump({"jwks": {"keys": [public(alg, KEYS) for alg in KEYS]}, "tokens": TOKENS}, sys.stdout)
