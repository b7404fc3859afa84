"""Tests that follow the manual as a new user would.

Each page gets a fresh copy of the source tree, a virtual environment with only the runtime dependencies, and
one shell. The README starts from there. Every other page also finds what the README leaves: the environment
is active, and a cluster of three nodes runs. A page gets nothing from any other page, unless `SEQUELS` in
pages.py says that it continues one.

For authors of pages:

* `console` blocks are run, in order. `sh` blocks are not: use them for other machines, and for placeholders.
* `$ pip install NAME` makes a distribution available. It must be in the `dev` extra of pyproject.toml.
* The lines below a command must match its output, where `...` stands for any text. Ids, times, durations and
  node names may differ, and so may all numbers in measurements and status reports. If no lines follow, the
  command only has to succeed.
* A command that ends with `&` runs until the end of the page. If it is a server, the next command waits until
  it listens.
* A code block that begins with a comment like `# server.py` is saved under that name. A Python block that is
  a whole program is run, unless it quotes one of the example files.

pages.py        finds the commands and programs of a page
environment.py  the virtual environment, and `pip install` without a network
ports.py        replaces fixed ports by free ones
shell.py        the shell, and its background jobs
output.py       compares what a command printed with what the page shows
reader.py       follows a page, using all of these
"""
