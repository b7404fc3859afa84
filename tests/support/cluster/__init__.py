"""A cluster of real processes for tests, long runs and measurements. Its modules, by what they do:

start    cluster; with special members: coordinators (of transactions), changing_members, failpoint_deaths,
         low_limits; script: by cluster.sh
use      workload: clients whose calls are recorded; ack_client: with the metadata of the answers
break    faults: kill, pause, cut off and restart a member; failpoints: kill it at a step; bad_disk
cut      links: the members drop messages; peer_proxy: a proxy delays them or resets connections;
         netns, wires: real networks, of which cables are pulled or packets dropped
judge    judge: answers, history and data; cuts: who may answer while the network is cut;
         lagging_member: what its files and its output show
all      trial: members that come and go under faults; cut_trial: fixed members in networks that are cut
"""
