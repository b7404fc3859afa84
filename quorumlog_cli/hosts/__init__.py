"""What `quorumlog configure` writes: a folder for each host of a cluster, and for each of its clients.

directory       which folders there are, and how they are written
contents        the settings of a member, and the variables of a client
edits           later changes to those, which keep what the user has edited
certificates    certificate authorities, and what they issue
names           the names and addresses that are allowed
"""
