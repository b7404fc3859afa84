"""How many round trips each kind of call takes among distant members. On virtual time, the count is exact."""
