"""Makes each call of the Workload API with py-spiffe, and prints the answers."""

from spiffe import JwtSvid, WorkloadApiClient

with WorkloadApiClient() as client:
    own = client.fetch_x509_context().default_svid.spiffe_id
    roots = client.fetch_x509_bundles().get_bundle_for_trust_domain(own.trust_domain)
    keys = client.fetch_jwt_bundles().get_bundle_for_trust_domain(own.trust_domain)
    token = client.fetch_jwt_svid(audience={"api"}).token
    print(own, len(roots.x509_authorities))
    print(JwtSvid.parse_and_validate(token, keys, {"api"}).spiffe_id)
    print(client.validate_jwt_svid(token, "api").spiffe_id)
