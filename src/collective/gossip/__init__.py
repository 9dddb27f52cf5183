"""How changes spread between members, and how members detect that one has failed: protocol logic without I/O.

*Engine*: decides what one member does about a message or at a moment, and returns *effects*. *Statement*: a JOIN,
UPDATE or LEAVE that a member signed about itself. *Heartbeat*: a message for one recipient. *Push*: new entries on
their way down a tree. *Notice*: how far a feed has got at a member. *Digest*: the heads of all shared feeds, for
comparing. *Suspicion*: a member did not answer. *Incarnation*: a member's count of its starts and of suspicions that it
answered.
"""

from collective.gossip.announcements import LocalMember
from collective.gossip.dissemination import Head
from collective.gossip.effects import Deliver, Effect, EndpointsLearned, Persist, Pull, Send
from collective.gossip.engine import Engine
from collective.gossip.membership import REACHABLE, State, StateChanged
from collective.gossip.settings import LAN, WAN, GossipSettings

__all__ = [
    "LAN",
    "REACHABLE",
    "WAN",
    "Deliver",
    "Effect",
    "EndpointsLearned",
    "Engine",
    "GossipSettings",
    "Head",
    "LocalMember",
    "Persist",
    "Pull",
    "Send",
    "State",
    "StateChanged",
]
