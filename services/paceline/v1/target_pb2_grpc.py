"""Deprecated alias of ``verifier_pb2_grpc``. On the wire these names call and serve VerifierService."""

from paceline.v1.aliases import warn_renamed
from paceline.v1.verifier_pb2_grpc import VerifierService as TargetService
from paceline.v1.verifier_pb2_grpc import VerifierServiceServicer as TargetServiceServicer
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub as TargetServiceStub
from paceline.v1.verifier_pb2_grpc import add_VerifierServiceServicer_to_server as add_TargetServiceServicer_to_server

warn_renamed(__name__, "paceline.v1.verifier_pb2_grpc")
