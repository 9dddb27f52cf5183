"""Membership: found a federation, join one with a code or with files, leave it.

*Founding* creates a root certificate, a first member and its feeds in one home. An *invite* stands for a code that lets
a home ask for admission over the network. A *join request* is made in the new home, whose keys never leave it. A
*bundle* answers it with the root certificate, the signed member CA, the root feed up to the admission, and the
addresses of the issuer. Nothing here opens a socket.
"""

from collective.admission.admitting_home import AdmittingHome
from collective.admission.bootstrap import found_federation
from collective.admission.deputies import DeputyService
from collective.admission.enrolment import EnrolmentService
from collective.admission.invite_commands import InviteCommands
from collective.admission.invite_service import InviteService
from collective.admission.leave import LeaveService
from collective.admission.member_keys import HomeKeys, open_home_keys
from collective.admission.offline_join import OfflineJoinService, join_with_bundle, make_join_request
from collective.admission.recovery import RecoveryService
from collective.admission.removal import RemovalService

__all__ = [
    "AdmittingHome",
    "DeputyService",
    "EnrolmentService",
    "HomeKeys",
    "InviteCommands",
    "InviteService",
    "LeaveService",
    "OfflineJoinService",
    "RecoveryService",
    "RemovalService",
    "found_federation",
    "join_with_bundle",
    "make_join_request",
    "open_home_keys",
]
