"""An authorizer that knows users by their API keys. It needs: pip install grpcio xds-protos"""

from concurrent.futures import ThreadPoolExecutor

import grpc
from envoy.service.auth.v3 import external_auth_pb2 as auth
from envoy.service.auth.v3 import external_auth_pb2_grpc as auth_grpc

USERS = {"key-of-ann": "ann"}


class Authorizer:
    def Check(self, question: auth.CheckRequest, context: grpc.ServicerContext) -> auth.CheckResponse:
        user = USERS.get(question.attributes.request.http.headers.get("x-api-key", ""))
        if user is None:
            return auth.CheckResponse(
                status={"code": grpc.StatusCode.UNAUTHENTICATED.value[0]},
                denied_response={"status": {"code": 401}, "body": "send a valid x-api-key\n"},
            )
        headers = [{"header": {"key": "x-user", "value": user}}]
        return auth.CheckResponse(status={}, ok_response={"headers": headers, "headers_to_remove": ["x-api-key"]})


server = grpc.server(ThreadPoolExecutor(max_workers=16))
auth_grpc.add_AuthorizationServicer_to_server(Authorizer(), server)
server.add_insecure_port("127.0.0.1:9191")
server.start()
server.wait_for_termination()
