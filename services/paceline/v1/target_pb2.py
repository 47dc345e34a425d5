"""Deprecated alias of ``verifier_pb2``."""

from paceline.v1.aliases import warn_renamed
from paceline.v1.verifier_pb2 import *
from paceline.v1.verifier_pb2 import VerifierDescription as TargetDescription

warn_renamed(__name__, "paceline.v1.verifier_pb2")
