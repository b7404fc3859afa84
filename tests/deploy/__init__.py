"""Tests of the files in deploy/ for Kubernetes, compose and systemd. They need no container engine.

containers      runs a container's command line in network and mount namespaces
kubernetes      does with the manifests what the controllers, the kubelet and the cluster's DNS do
scenarios       the life of a cluster, with writes running
admission       the real API server and controllers take the manifests
rollout         with them, a rollout and a change of the replicas keep the majority
scheduling      with the real scheduler, the archiver leaves room for each member
hosts           machines with stand-ins for ssh and systemd
workstation     types the manual's commands
guide           follows the manual on those machines
disaster        loses them all, and restores
"""
