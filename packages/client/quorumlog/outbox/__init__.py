"""Messages that a service writes into its own database, and a relay delivers: a transactional outbox."""

# Service and relay share one table, `quorumlog_outbox`, with a row for each message:
#
#   state      written by                   next
#   ---------  ---------------------------  ------------------------------------------------------------------
#   waiting    the service, with its data   the relay delivers it until that succeeds: sent.
#                                           If it has a reverse operation and is refused: reversing.
#                                           If it has one and failed too often: asking; or reversing, if no
#                                           attempt can have reached the consumer
#   asking     a relay                      the relay asks the consumer whether it has done it: if so sent,
#                                           otherwise reversing
#   reversing  a relay                      the relay calls the reverse operation until it succeeds: reversed
#   sent, reversed, dropped                 nothing. A relay deletes the row later
#              a relay, or a person (drop)
#
# Among the open messages of a key only the oldest is worked on, so they keep their order, and one that fails
# stops only its own key. A relay claims a message with a lease: a random token, and a time after which others
# may claim it. Whatever it writes later depends on that token.
#
#   the process dies                             what is left
#   -------------------------------------------  ----------------------------------------------------------
#   service: before the commit                   nothing, neither data nor message
#   service: after it                            the message waits for any relay
#   relay: before it has claimed                 the same
#   relay: before or during the call, or before  a lease. When it ends, another relay repeats the call. The
#   it has written the outcome                   consumer's barrier does the work once
#   consumer: before it has answered             the same
#   database                                     whatever it had committed. Relays try again
#
# A lease ends by the clocks of the relays. If they differ, a call may be repeated too early, which is
# harmless.

from .relay import Relay
from .table import Status, Stuck, add, create_table, drop, retry, status

__all__ = ["Relay", "Status", "Stuck", "add", "create_table", "drop", "retry", "status"]
